{{- range $name, $region := .Values.regions }}
---
apiVersion: v1
kind: Secret
metadata:
  # Running pods of 0.6 have their keys from everwrite-REGION. They would lose them if it changed, but not if it is deleted.
  name: everwrite-{{ $name }}-settings
data: {{- toYaml $region.files | nindent 2 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: everwrite-{{ $name }}
spec:
  # Any two nodes may be the majority of a partition.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "everwrite.labels" $name | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  # So that the pods have the names of the nodes.
  name: {{ quote $name }}
spec:
  serviceName: everwrite-nodes
  replicas: {{ int $region.replicas }}
  # No node is ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods ignores the disruption budget, and deletes a pod while another one is down.
  # rollout.sh replaces the pods instead.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "everwrite.labels" $name | nindent 6 }}
  template:
    metadata:
      labels: {{- include "everwrite.labels" $name | nindent 8 }}
      # New settings make the pods outdated for rollout.sh.
      annotations: {{ merge (dict "checksum/files" (toJson $region.files | sha256sum)) $.Values.podAnnotations | toJson }}
    spec:
      {{- include "everwrite.pod" $ | nindent 6 }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "everwrite.labels" $name | nindent 18 }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "everwrite.labels" $name | nindent 14 }}
      containers:
        - name: everwrite
          {{- include "everwrite.container" $ | nindent 10 }}
          args:
            - serve
            - --config=/etc/everwrite/$(POD_NAME).toml
            # A subdirectory, because the root of a volume may hold lost+found.
            - --data=/var/lib/everwrite/data
            # The pod's address may be IPv4 or IPv6.
            - --host=*
            - --peer-host=*
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            {{- range $port, $number := $region.ports }}
            - {name: {{ $port }}, containerPort: {{ int $number }}}
            {{- end }}
          # Up to 15 minutes to replay the write-ahead log.
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: {{ $region.scheme }}}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: {{ $region.scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            # A witness is never ready for clients.
            httpGet: {path: {{ if $region.witness }}/livez{{ else }}/readyz{{ end }}, port: https, scheme: {{ $region.scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          lifecycle:
            # Lets the Service stop sending new clients before the node drains.
            preStop:
              exec:
                command: [sleep, "5"]
          # No CPU limit: a throttled leader loses its lease.
          resources:
            requests: {cpu: {{ quote $region.cpu }}, memory: {{ quote $region.memory }}}
            limits: {memory: {{ quote $region.memory }}}
          volumeMounts:
            - {name: bundles, mountPath: /etc/everwrite, readOnly: true}
            - {name: data, mountPath: /var/lib/everwrite}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: bundles
          projected:
            defaultMode: 288  # 0440
            sources:
              - secret: {name: everwrite-{{ $name }}-settings}
              - secret: {name: {{ quote $region.secret }}}
              {{- range $.Values.extraSecrets }}
              - secret: {{ toJson . }}
              {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $region.disk }}}
{{- end }}
