# `everwrite cluster init` writes one values file for each region, with `image`, `namespace` and `regions`. Put your own
# values in a further file, because the next run replaces these.
image: ""
namespace: ""
regions: {}

# Existing Secrets whose files the nodes also get in /etc/everwrite, each with a `name` and optionally `items`. For a
# certificate of cert-manager, add {name: SECRET}, and set tls.cert = "tls.crt" and tls.key = "tls.key".
extraSecrets: []

imagePullSecrets: []
# Empty: the default class.
storageClass: ""
nodeSelector: {}
tolerations: []
podAnnotations: {}

# One Service for each node whose address is not its pod's DNS name, for peers in other Kubernetes clusters.
nodeServices:
  type: LoadBalancer
  annotations: {}
  sourceRanges: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16]

backup:
  # An optional Secret whose keys become variables, such as AWS_ACCESS_KEY_ID.
  environmentSecret: everwrite-backup
  # As above, such as the ca.crt of the nodes' certificate.
  extraSecrets: []
  serviceAccountName: ""
  # The volume for a destination that is a directory. By default it has the size of a node's.
  storageClass: ""
  disk: ""
  resources:
    requests: {cpu: 100m, memory: 512Mi}
