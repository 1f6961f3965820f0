{{- range $name, $region := .Values.regions }}
{{- with $backup := $region.backup }}
---
apiVersion: v1
kind: Secret
metadata:
  name: everwrite-backup-{{ $name }}
data: {{- toYaml $backup.files | nindent 2 }}
{{- if $backup.directory }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: everwrite-backup-{{ $name }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $.Values.backup.storageClass | default $.Values.storageClass }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests: {storage: {{ $.Values.backup.disk | default $region.disk | quote }}}
{{- end }}
---
# Not a CronJob: the command keeps its own schedule, and can archive the log between two backups.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: everwrite-backup-{{ $name }}
spec:
  replicas: 1
  # The destination admits one backup of a region at a time.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: everwrite-backup, app.kubernetes.io/instance: {{ quote $name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: everwrite-backup, app.kubernetes.io/instance: {{ quote $name }}}
      annotations: {{ merge (dict "checksum/files" (toJson $backup.files | sha256sum)) $.Values.podAnnotations | toJson }}
    spec:
      {{- include "everwrite.pod" $ | nindent 6 }}
      {{- with $.Values.backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: backup
          {{- include "everwrite.container" $ | nindent 10 }}
          args: {{ toJson $backup.args }}
          {{- with $.Values.backup.environmentSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}, optional: true}
          {{- end }}
          resources: {{ toJson $.Values.backup.resources }}
          volumeMounts:
            - {name: files, mountPath: /etc/everwrite, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- with $backup.directory }}
            - {name: backups, mountPath: {{ quote . }}}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: files
          projected:
            defaultMode: 288  # 0440
            sources:
              - secret: {name: everwrite-backup-{{ $name }}}
              - secret: {name: {{ quote $backup.secret }}}
              {{- range $.Values.backup.extraSecrets }}
              - secret: {{ toJson . }}
              {{- end }}
        {{- if $backup.directory }}
        - name: backups
          persistentVolumeClaim: {claimName: everwrite-backup-{{ $name }}}
        {{- end }}
{{- end }}
{{- end }}
