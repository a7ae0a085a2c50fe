# shellcheck shell=bash
# Builds all images, and loads them into the nodes. Nothing is pulled.

REGISTRY=images.invalid
PAUSE_IMAGE=$REGISTRY/pause:3.10.1

name_images() {
  KUBERNETES_VERSION=$(kubeadm version -o short)
  QUORATE_VERSION=$(quorate --version | sed -n 's/^Quorate Version: //p')
  KUBEADM_TAG=$(quorate --version | sed -n 's/^etcd Version: //p')-quorate.$QUORATE_VERSION
}

# add_libraries ROOT BINARY: what a dynamically linked binary needs. The packaged one gets nothing.
add_libraries() {
  local library
  for library in $(ldd "$2" 2>/dev/null | grep -o '/[^ ]*' || true); do
    install -D "$library" "$1$library"
  done
}

# image_files BINARY DIRECTORY: what packaging/package.sh leaves in target/package/image.
image_files() {
  mkdir -p "$2/data"
  "$PROJECT/packaging/image-root.sh" "$1" "$2/$ARCH"
  add_libraries "$2/$ARCH" "$1"
}

# build_image NAME NODES BUILD_ARGUMENT...
build_image() {
  local buildah=(buildah --storage-driver vfs --root /var/lib/images --runroot /run/images)
  local n

  "${buildah[@]}" bud -q --pull-never --isolation chroot -t "$1" "${@:3}"
  "${buildah[@]}" push -q "$1" "docker-archive:image.tar:$1"
  "${buildah[@]}" rmi "$1"

  for n in $2; do on "$n" ctr -n k8s.io images import "$WORK/image.tar"; done
  rm image.tar
}

# stand_in NAME NODES BINARY: takes the place of an image of Kubernetes.
stand_in() {
  install -D -t stand-in/root/bin "$3"
  add_libraries stand-in/root "$3"
  # The programs of Kubernetes need the loader, although ldd does not list it.
  add_libraries stand-in/root /bin/true
  # Only the pause image runs its own command.
  printf '%s\n' 'FROM scratch' 'COPY root/ /' 'ENV PATH=/bin' 'CMD ["busybox", "sleep", "1000000"]' >stand-in/Dockerfile

  build_image "$1" "$2" stand-in
  rm -r stand-in
}

step_images() {
  local program
  echo '{"default": [{"type": "insecureAcceptAnything"}]}' >/etc/containers/policy.json

  stand_in $PAUSE_IMAGE "1 2 3" "$(command -v busybox)"
  stand_in $REGISTRY/etcd:stock "1 2 3" "$ETCD_BIN/etcd"
  for program in kube-apiserver kube-controller-manager kube-scheduler; do
    stand_in "$REGISTRY/$program:$KUBERNETES_VERSION" 1 "$(command -v $program)"
  done

  local dockerfile=(-f "$PROJECT/packaging/Dockerfile" --build-arg "TARGETARCH=$ARCH")
  build_image "$REGISTRY/quorate:$QUORATE_VERSION" "1 2 3" "${dockerfile[@]}" image
  build_image "$REGISTRY/etcd:$KUBEADM_TAG" "1 2 3" "${dockerfile[@]}" --build-arg RUN_AS=0:0 image
  if [ -d previous-image ]; then build_image "$REGISTRY/quorate:previous" "1 2 3" "${dockerfile[@]}" previous-image; fi
}

# image_prints PATTERN NAME ARGUMENT...: as `docker run IMAGE ARGUMENT...`, which keeps the entry point.
image_prints() {
  kubectl run "$2" --image "$REGISTRY/quorate:$QUORATE_VERSION" --image-pull-policy Never --restart Never --labels step=entrypoint -- "${@:3}"
  eventually prints "$1" kubectl logs "$2"
}

step_entrypoint() {
  eventually kubectl get serviceaccount default
  image_prints '^Quorate Version' flags --version
  image_prints '^quoratectl version' subcommand ctl version
  image_prints '^etcdutl version' path /usr/local/bin/etcdutl version
  image_prints '^65532$' shell sh -c 'id -u >/tmp/user && cat /tmp/user'

  # The server must be the first process, or it would get no signal.
  image_prints . no-arguments
  eventually kubectl exec no-arguments -- /bin/sh -c 'etcdctl put foo "hello world"'
  prints '^quorate$' kubectl exec no-arguments -- cat /proc/1/comm

  kubectl delete pods -l step=entrypoint
}
