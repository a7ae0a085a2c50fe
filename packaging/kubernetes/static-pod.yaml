# Replaces kubeadm's /etc/kubernetes/manifests/etcd.yaml on each control plane node, with the same certificates, ports and
# directory. Fill in REGISTRY, NODE (the node's name), ADDRESS (its address) and CLUSTER (the value of --initial-cluster).
# `kubeadm upgrade` overwrites this file unless it is given --etcd-upgrade=false: see docs/deploy/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
  labels: { component: etcd, tier: control-plane }
  annotations:
    kubeadm.kubernetes.io/etcd.advertise-client-urls: https://ADDRESS:2379
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext: { seccompProfile: { type: RuntimeDefault } }
  containers:
    - name: etcd
      # kubeadm reads the tag as etcd's version.
      image: REGISTRY/etcd:3.6.14-quorate.0.6.0
      imagePullPolicy: IfNotPresent
      # Certificates and data belong to root here.
      securityContext: { runAsUser: 0, allowPrivilegeEscalation: false, capabilities: { drop: [ALL] }, readOnlyRootFilesystem: true }
      command:
        - quorate
        - --name=NODE
        - --data-dir=/var/lib/etcd
        - --advertise-client-urls=https://ADDRESS:2379
        - --listen-client-urls=https://127.0.0.1:2379,https://ADDRESS:2379
        - --initial-advertise-peer-urls=https://ADDRESS:2380
        - --listen-peer-urls=https://ADDRESS:2380
        - --initial-cluster=CLUSTER
        - --listen-metrics-urls=http://127.0.0.1:2381
        - --cert-file=/etc/kubernetes/pki/etcd/server.crt
        - --key-file=/etc/kubernetes/pki/etcd/server.key
        - --client-cert-auth=true
        - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
        - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
        - --peer-client-cert-auth=true
        - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --watch-progress-notify-interval=5s
      ports:
        - { name: probe-port, containerPort: 2381, hostPort: 2381 }
      startupProbe:
        httpGet: { host: 127.0.0.1, path: /readyz, port: probe-port }
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 24
      livenessProbe:
        httpGet: { host: 127.0.0.1, path: /livez, port: probe-port }
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 8
      readinessProbe:
        httpGet: { host: 127.0.0.1, path: /readyz, port: probe-port }
        periodSeconds: 1
        timeoutSeconds: 15
        failureThreshold: 3
      resources: { requests: { cpu: 100m, memory: 100Mi } }
      volumeMounts:
        - { name: etcd-data, mountPath: /var/lib/etcd }
        - { name: etcd-certs, mountPath: /etc/kubernetes/pki/etcd, readOnly: true }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - { name: tmp, emptyDir: {} }
    - { name: etcd-data, hostPath: { path: /var/lib/etcd, type: DirectoryOrCreate } }
    - { name: etcd-certs, hostPath: { path: /etc/kubernetes/pki/etcd, type: DirectoryOrCreate } }
