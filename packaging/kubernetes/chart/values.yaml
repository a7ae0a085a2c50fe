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

# Mutual TLS for clients and peers. See docs/deploy/helm.md.
tls:
  # null:  a new release gets certificates that the chart generates, and an installed release keeps what it has.
  # true:  the certificate comes from `secret` or `issuer`.
  # false: no TLS. Unless you enable auth, every pod can read and change the store.
  # It cannot be changed after installation. `helm template` sees no installed release, and so needs true or false.
  enabled: null
  # Name of your own Secret with ca.crt, tls.crt and tls.key. With `enabled: true`, it defaults to RELEASE-tls. The certificate
  # must be valid for localhost, RELEASE.NAMESPACE.svc and *.RELEASE-peers.NAMESPACE.svc, the last two both with and without
  # the cluster domain.
  secret: ""
  # The Kubernetes cluster's DNS domain, used in the certificates that the chart or cert-manager issues.
  clusterDomain: cluster.local
  # Further DNS names for those certificates, such as that of a load balancer.
  extraNames: []
  # A cert-manager issuer. If set, cert-manager creates the Secret.
  issuer: {}
#   { name: ca, kind: ClusterIssuer }

# The pace of rollouts and evictions. A single member waits for neither.
rollout:
  # The least time from a member's start until its pod is ready, and the next pod may stop. It must exceed the time for which
  # DNS answers are cached, which is usually 30 s.
  minReadySeconds: 35
  # How long a deleted pod keeps serving. It must exceed the time in which the Service and any load balancer drop the pod.
  stopDelaySeconds: 10

# A continuous backup of all keyspaces, by one more pod.
backup:
  enabled: false
  # An s3://, gs:// or az:// URL, or a directory on `claim`. Each release needs its own.
  location: ""
  # Name of an existing PersistentVolumeClaim. A restore mounts it in all members' pods, so prefer ReadWriteMany.
  claim: ""
  # Name of a Secret with environment variables: AWS_*, GOOGLE_* or AZURE_* for a bucket, and ETCDCTL_USER=NAME:PASSWORD if
  # auth is enabled.
  secret: ""
  # An existing ServiceAccount, if that is what grants access to the bucket.
  serviceAccountName: ""
  # Flags of `quorate utl backup run`, such as { keep: 30, lag: 1s }.
  flags: {}
  # Defaults to the members' resources.
  resources: {}

# While this is enabled, the pods restore their volumes from a backup, and no member runs. See docs/deploy/helm.md.
restore:
  enabled: false
  # The URL of a continuous backup, or the path of a continuous backup or a snapshot on `claim`. If it is empty, each pod
  # waits until you have copied a snapshot to its /tmp/restore.db.
  location: ""
  # These three are as in `backup`.
  claim: ""
  secret: ""
  serviceAccountName: ""
  # By default, a restore skips revisions, so that none is used twice and watchers reload. A number sets --bump-revision
  # instead. 0 skips none, which is only for moving a cluster that was stopped before its backup.
  bumpRevision: null
  # Flags of `quorate utl snapshot restore`, such as { to-time: "2026-12-17T21:24:40Z" }.
  flags: {}

# Resources and scheduling of each member's pod. The backup's pod has the same selector, tolerations and priority.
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
