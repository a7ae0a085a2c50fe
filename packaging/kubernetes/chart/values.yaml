# Number of members: 1, 3 or 5. It cannot be changed after installation.
replicas: 3

# Build the image with packaging/Dockerfile, and push it to a registry that the nodes can pull from.
image:
  repository: quorate
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Each member's persistent volume.
storage:
  # Allow at least twice quotaBytes, plus 1 GB for the WAL.
  size: 20Gi
  # Choose a storage class backed by SSDs. Empty selects the cluster's default class.
  className: ""
# Storage quota of each member in bytes (--quota-backend-bytes).
quotaBytes: 8589934592
# How much key history to keep (--auto-compaction-retention). "0" disables automatic compaction, which suits clients that
# compact by themselves, such as the Kubernetes API server.
autoCompactionRetention: 1h
# Additional server flags, without the leading dashes. A list is joined with commas, and a map becomes KEY=VALUE pairs
# (or JSON, for log-rotation-config-json).
flags: {}
#  cache-bytes: 1073741824

# Mutual TLS for clients and peers.
tls:
  # It cannot be changed after installation.
  enabled: false
  # Name of a Secret with ca.crt, tls.crt and tls.key. Defaults to RELEASE-tls. The certificate must be valid for localhost,
  # RELEASE.NAMESPACE.svc and *.RELEASE-peers.NAMESPACE.svc, the last two both with and without the cluster domain.
  secret: ""
  # The Kubernetes cluster's DNS domain, used in the certificate that cert-manager issues.
  clusterDomain: cluster.local
  # A cert-manager issuer. If set, cert-manager creates the Secret.
  issuer: {}
#   { name: ca, kind: ClusterIssuer }

# Resources and scheduling of each member's pod.
resources:
  requests: { cpu: 250m, memory: 512Mi }
  limits: { memory: 2Gi }
nodeSelector: {}
tolerations: []
priorityClassName: ""
# `required` puts each member on a different node. Use `preferred` if there are fewer nodes than members.
antiAffinity: required

serviceMonitor:
  # Create a ServiceMonitor for the Prometheus Operator.
  enabled: false
  # Labels that the Prometheus instance selects ServiceMonitors by.
  labels: {}
