{{- if not .Values.regions }}
{{- fail "no region is given: add --values REGION.yaml from the directory that `everwrite cluster init` has written" }}
{{- end }}
{{- if ne .Release.Namespace .Values.namespace }}
{{- fail (printf "the nodes' certificates are for the namespace %s: give that to --namespace" .Values.namespace) }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: everwrite-nodes
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: everwrite}
  ports:
    - {name: peers, port: 7381, targetPort: peers}
    - {name: https, port: 7380, targetPort: https}
{{- range $name, $region := .Values.regions }}
{{- if not $region.witness }}
---
apiVersion: v1
kind: Service
metadata:
  name: everwrite-{{ $name }}
spec:
  selector: {{- include "everwrite.labels" $name | nindent 4 }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    {{- if ne (int $region.ports.redis) 6379 }}
    # Commands that take --node connect to the port that the node reports.
    - {name: node-redis, port: {{ int $region.ports.redis }}, targetPort: redis}
    {{- end }}
    - {name: https, port: 7380, targetPort: https}
    {{- if $region.ports.sentinel }}
    - {name: sentinel, port: 26379, targetPort: sentinel}
    {{- end }}
{{- end }}
{{- range $node, $exposed := $region.exposed }}
---
apiVersion: v1
kind: Service
metadata:
  name: everwrite-node-{{ $node }}
  {{- $annotations := deepCopy $.Values.nodeServices.annotations }}
  {{- with $exposed.hostname }}
  {{- $_ := set $annotations "external-dns.alpha.kubernetes.io/hostname" . }}
  {{- end }}
  annotations: {{ toJson $annotations }}
spec:
  type: {{ $.Values.nodeServices.type }}
  {{- if eq $.Values.nodeServices.type "LoadBalancer" }}
  loadBalancerSourceRanges: {{ toJson $.Values.nodeServices.sourceRanges }}
  {{- with $exposed.ip }}
  loadBalancerIP: {{ quote . }}
  {{- end }}
  {{- end }}
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: everwrite
    statefulset.kubernetes.io/pod-name: {{ quote $node }}
  ports:
    {{- range $port, $number := $region.ports }}
    - {name: {{ $port }}, port: {{ int $number }}}
    {{- end }}
{{- end }}
{{- end }}
