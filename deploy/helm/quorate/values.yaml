# docs/guides/docker.md explains these. Set tls.secretName, tls.certManager.enabled or insecure.

# The number of machines. Three tolerate one failure, and five tolerate two.
replicas: 3
# The chart refuses fewer replicas than before, until this says that `quorate machine remove` has taken out the others.
machinesRemoved: false

image:
  repository: quorate
  # The default is the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Run without TLS. Every pod that reaches these can then read and change everything.
insecure: false

tls:
  # A Secret with ca.crt, tls.crt and tls.key, which all machines share.
  secretName: ""
  certManager:
    enabled: false
    # An issuer that serves only this cluster, such as {name: my-issuer, kind: Issuer}. By default the chart creates one.
    issuerRef: {}
    # More names for the certificate, such as that of a load balancer.
    dnsNames: []

etcd:
  enabled: true
mqtt:
  enabled: false
http:
  # For --http-origin and --http-host. The names of the Service are allowed already.
  origins: []
  hosts: []

service:
  type: ClusterIP
  annotations: {}
clusterDomain: cluster.local

persistence:
  size: 8Gi
  # The default is the cluster's default class.
  storageClass: ""

# All data is in memory, so the memory limit also limits the store.
resources:
  requests: { cpu: 100m, memory: 1Gi }
  limits: { memory: 1Gi }

# `required` puts each machine on a node of its own. `preferred` also runs on fewer nodes, where one failure can stop the cluster.
antiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# More variables for the machines, such as QUORATE_LOG.
env: []

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}

backup:
  enabled: false
  schedule: "0 * * * *"
  # The volume must hold one more than this many, each about as large as the data.
  keep: 24
  size: 20Gi
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  storageClass: ""
  # With access control and without TLS, set QUORATE_USER and QUORATE_PASSWORD here, the second from a Secret.
  env: []
