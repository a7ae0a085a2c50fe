# shellcheck shell=bash
# The steps in which Quorate is the store of Kubernetes itself (docs/deploy/kubernetes.md). After `kubeadm`, each can run alone.

PKI=/etc/kubernetes/pki/etcd
MANIFESTS=/etc/kubernetes/manifests
TLS="--cacert=$PKI/ca.crt --cert=$PKI/server.crt --key=$PKI/server.key"
CLUSTER=n1=https://$NET.1:2380,n2=https://$NET.2:2380,n3=https://$NET.3:2380
# The step `notebook` runs this controller outside the nodes, so the nodes' controller manager must not do its work.
OUTSIDE_CONTROLLER=clusterrole-aggregation-controller

# etcdctl_in_pod ARGUMENT...: as runbooks call it.
etcdctl_in_pod() {
  kubectl -n kube-system exec etcd-n1 -- sh -c "ETCDCTL_API=3 etcdctl $TLS $*"
}

has_voters() {
  [ "$(etcdctl_in_pod member list | grep -c ', started, .*false$')" = "$1" ]
}

# has_exited NODE PROGRAM
has_exited() {
  ! on "$1" pgrep -x "$2"
}

await_health() {
  local n
  for n in 1 2 3; do eventually on $n curl -sf -m 5 http://127.0.0.1:2381/readyz; done
  eventually kubectl get --raw /readyz
}

# The API server's shutdown delay is usual behind a load balancer. It exposes a procedure that does not wait for the exit.
init_first_node() {
  local name
  mkdir patches
  for name in etcd kube-apiserver kube-controller-manager kube-scheduler; do
    echo "spec: {containers: [{name: $name, imagePullPolicy: Never}]}" >patches/$name.yaml
  done

  cat >init.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: { advertiseAddress: $NET.1 }
nodeRegistration: { imagePullPolicy: Never, taints: [] }
patches: { directory: $WORK/patches }
skipPhases: [preflight, addon, show-join-command]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $KUBERNETES_VERSION
imageRepository: $REGISTRY
controlPlaneEndpoint: $NET.1:6443
featureGates: { ControlPlaneKubeletLocalMode: false }
dns: { disabled: true }
proxy: { disabled: true }
etcd: { local: { imageRepository: $REGISTRY, imageTag: $KUBEADM_TAG } }
apiServer: { extraArgs: [{ name: shutdown-delay-duration, value: 5s }, { name: shutdown-watch-termination-grace-period, value: 2s }] }
controllerManager:
  extraArgs:
    - { name: leader-elect, value: "false" }
    - { name: flex-volume-plugin-dir, value: /opt/volumes }
    - { name: controllers, value: "*,bootstrapsigner,tokencleaner,-$OUTSIDE_CONTROLLER" }
scheduler: { extraArgs: [{ name: leader-elect, value: "false" }] }
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: { KubeletInUserNamespace: true }
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
evictionHard: { memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%" }
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
makeIPTablesUtilChains: false
failSwapOn: false
oomScoreAdj: 0
volumePluginDir: /opt/volumes
clusterDNS: [$NET.254]
END
  on 1 kubeadm init --config "$WORK/init.yaml"
}

# join_node NODE: as a control plane node that runs only the store.
join_node() {
  (cd n1/etc/kubernetes && cp --parents admin.conf pki/{ca,sa,front-proxy-ca,etcd/ca}.* "$WORK/n$1/etc/kubernetes/")

  cat >"join$1.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
controlPlane: { localAPIEndpoint: { advertiseAddress: $NET.$1 } }
discovery: { file: { kubeConfigPath: $KUBECONFIG } }
nodeRegistration: { imagePullPolicy: Never, taints: [] }
patches: { directory: $WORK/patches }
skipPhases: [preflight, control-plane-prepare/control-plane, wait-control-plane]
END
  on "$1" kubeadm join -v2 --config "$WORK/join$1.yaml"
}

step_kubeadm() {
  init_first_node
  join_node 2
  join_node 3

  await_health
  eventually has_voters 3
}

# kubeadm removes the third member, adds it as a learner, and promotes it.
step_rejoin() {
  on 3 kubeadm reset phase remove-etcd-member --kubeconfig "$KUBECONFIG"
  on 3 rm $MANIFESTS/etcd.yaml
  eventually has_voters 2
  eventually has_exited 3 etcd

  on 3 kubeadm join phase control-plane-join etcd -v2 --config "$WORK/join3.yaml"
  await_health
  has_voters 3
}

# fill_in NODE: replaces the placeholders on standard input.
fill_in() {
  sed "s|REGISTRY/etcd:[-.a-z0-9]*|$REGISTRY/etcd:$KUBEADM_TAG|; s|NODE|n$1|g; s|ADDRESS|$NET.$1|g; s|CLUSTER|$CLUSTER|"
}

move_commands() {
  manual deploy/kubernetes.md "Move a running cluster" "$1"
}

stop_with_snapshot() {
  local n
  move_commands 1 | follow on 1
  move_commands 2 | follow on 1
  for n in 2 3; do cp n1/root/move.db n$n/root/; done
  for n in 1 2 3; do move_commands 3 | follow on $n; done
}

# The way back to etcd gives the move its starting point, without a second cluster.
move_to_etcd() {
  local n
  stop_with_snapshot

  for n in 1 2 3; do
    rm -r n$n/var/lib/etcd.before
    on $n "$ETCD_BIN/etcdutl" snapshot restore /root/move.db --name n$n --data-dir /var/lib/etcd --initial-cluster "$CLUSTER" \
      --initial-advertise-peer-urls "https://$NET.$n:2380"
    # etcd 3.5 lacks two of the flags.
    sed -i "s|image: .*|image: $REGISTRY/etcd:stock|; /--feature-gates/d; /--watch-progress/d" n$n/root/etcd.yaml
    mv n$n/root/etcd.yaml n$n$MANIFESTS/
  done

  mv n1/root/kube-apiserver.yaml n1$MANIFESTS/
  await_health
  prints '^go_info' on 1 curl -s http://127.0.0.1:2381/metrics
}

# Prints each ConfigMap that the API server acknowledged.
create_configmaps() {
  local count=0
  until has_exited 1 kube-apiserver >/dev/null; do
    count=$((count + 1))
    kubectl create configmap moved-$count -o name || true
    sleep 0.2
  done
}

step_move() {
  local n writer
  move_to_etcd

  create_configmaps >move.acknowledged &
  writer=$!
  eventually test -s move.acknowledged
  stop_with_snapshot
  wait $writer

  for n in 2 3; do move_commands 4 | sed 's/mv .*kube-apiserver.*/true/' | fill_in $n | follow on $n; done
  move_commands 4 | fill_in 1 | follow on 1
  await_health

  for n in 1 2 3; do prints '^quorate_server_is_current' on $n curl -s http://127.0.0.1:2381/metrics; done
  kubectl get configmaps -o name >move.present
  all_present move.acknowledged move.present
}

stop_kubelet_and_containers() {
  local task
  on "$1" touch /run/kubelet.stopped
  on "$1" pkill --pidfile /run/kubelet.pid
  eventually has_exited "$1" kubelet

  for task in $(on "$1" ctr -n k8s.io tasks ls -q); do
    # A container may have exited by itself.
    on "$1" ctr -n k8s.io tasks kill -s KILL "$task" || true
  done
  eventually has_exited "$1" 'etcd|quorate|kube-apiserver'
}

# shell_container NODE COMMANDS: as `docker run IMAGE sh`. Unlike Docker, ctr needs to be given the entry point.
shell_container() {
  local directory
  local mounts=()
  for directory in /var/lib/etcd /opt $PKI; do mounts+=(--mount "type=bind,src=$directory,dst=$directory,options=rbind:rw"); done

  on "$1" ctr -n k8s.io run --rm --cgroup "" --cpu-shares 0 "${mounts[@]}" "$REGISTRY/etcd:$KUBEADM_TAG" restore \
    /usr/bin/entrypoint sh -ec "$2"
}

# back_up_in_pod NODE: saves backup.db.
back_up_in_pod() {
  manual deploy/kubernetes.md "Back up and restore" 1 | fill_in "$1" | follow
  mv backup-*.db backup.db
  prints '^600$' stat -c %a backup.db
}

# An etcd operator's backup and restore, with nothing but etcd's commands.
step_runbook() {
  local n
  eventually etcdctl_in_pod endpoint health --cluster --write-out=table
  prints 'IS LEARNER' etcdctl_in_pod member list --write-out=table
  prints 'RAFT APPLIED INDEX' etcdctl_in_pod endpoint status --write-out=table

  kubectl create configmap kept
  back_up_in_pod 1
  prints 'TOTAL KEYS' etcdctl_in_pod snapshot status /tmp/backup.db --write-out=table
  kubectl create configmap later

  for n in 1 2 3; do stop_kubelet_and_containers $n; done
  for n in 1 2 3; do
    cp backup.db n$n/opt/
    on $n mv /var/lib/etcd /var/lib/etcd.bak
    on $n mkdir /var/lib/etcd
    shell_container $n "ETCDCTL_API=3 etcdctl snapshot restore /opt/backup.db $TLS --endpoints=https://127.0.0.1:2379 --name=n$n \
      --data-dir /var/lib/etcd/ --initial-cluster=$CLUSTER --initial-advertise-peer-urls=https://$NET.$n:2380 --initial-cluster-token etcd"
  done
  for n in 1 2 3; do on $n rm /run/kubelet.stopped; done

  await_health
  kubectl wait nodes --all --for=condition=Ready --timeout="${PATIENCE}s"
  kubectl get configmap kept
  refused NotFound kubectl get configmap later
}

# create_part NAME: a role for the resource NAME, which the controller adds to the role `sum`.
create_part() {
  kubectl create -f - <<END
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: part-$1, labels: { part-of: sum } }
rules: [{ apiGroups: [example.com], resources: [$1], verbs: [get] }]
END
}

# The controller computes the sum from its informer's cache alone, so the sum shows what that cache holds.
sum_is() {
  prints "^$1\$" kubectl get clusterrole sum -o 'jsonpath={.rules[*].resources[*]}'
}

# Backs up and restores with etcd's own etcdctl, and without --bump-revision. All kubelets and containers restart, and with them
# the API server. The controller outside the nodes does not, and must still come to see the restored state.
step_notebook() {
  local etcdctl=(env ETCDCTL_API=3 "$ETCD_BIN/etcdctl")
  local n controller tls
  read -ra tls <<<"$TLS"

  # This user bypasses RBAC. A starting API server refuses other users for a moment, which can make an informer list again by luck.
  kube-controller-manager --kubeconfig n1/etc/kubernetes/super-admin.conf --controllers "$OUTSIDE_CONTROLLER" \
    --leader-elect=false --secure-port 0 >controller.log 2>&1 &
  controller=$!
  kubectl create clusterrole sum --aggregation-rule part-of=sum
  create_part kept
  eventually sum_is kept

  on 1 "${etcdctl[@]}" --endpoints https://127.0.0.1:2379 "${tls[@]}" snapshot save "$WORK/notebook.db"
  prints 'TOTAL KEYS' "${etcdctl[@]}" snapshot status notebook.db --write-out=table

  # These writes take the controller's watch to a revision that the restored cluster would not reach during this step.
  for n in {1..500}; do echo "{apiVersion: v1, kind: ConfigMap, metadata: {name: lost-$n}}"$'\n---'; done | kubectl create -f - >/dev/null
  kubectl delete clusterrole part-kept
  create_part lost
  eventually sum_is lost

  for n in 1 2 3; do stop_kubelet_and_containers $n; done
  for n in 1 2 3; do
    on $n mv /var/lib/etcd /var/lib/etcd.notebook
    on $n "${etcdctl[@]}" snapshot restore "$WORK/notebook.db" --name n$n --data-dir /var/lib/etcd --initial-cluster "$CLUSTER" \
      --initial-advertise-peer-urls "https://$NET.$n:2380" --initial-cluster-token etcd
  done
  for n in 1 2 3; do on $n rm /run/kubelet.stopped; done

  await_health
  eventually has_voters 3
  kubectl wait nodes --all --for=condition=Ready --timeout="${PATIENCE}s"
  refused NotFound kubectl get clusterrole part-lost

  # A cache that had outlived the restore would give "lost new", or miss the new part. An informer pauses for at most a minute.
  create_part new
  PATIENCE=150 eventually sum_is "kept new"
  kill $controller
}

# packaging/kubernetes/static-pod.yaml in the place of kubeadm's manifest.
step_static_pod() {
  fill_in 2 <"$PROJECT/packaging/kubernetes/static-pod.yaml" | sed s/IfNotPresent/Never/ >n2/own.yaml
  mv n2/own.yaml n2$MANIFESTS/etcd.yaml
  eventually on 2 pgrep -f '^quorate --name=n2'
  await_health

  eventually kubectl -n kube-system exec etcd-n2 -- true
  back_up_in_pod 2
  quorate utl snapshot status backup.db
}
