# A small image with the server, its tools and BusyBox's shell. It runs as UID 65532 and stores its data in /data.
#
#   packaging/package.sh && docker build -f packaging/Dockerfile -t quorate:0.6.0 target/package/image
#   docker run --network host -v quorate:/data quorate:0.6.0
#   docker run -it -v quorate:/data quorate:0.6.0 sh
#
# That member listens on the host's localhost only. For other clients, require certificates: see docs/deploy/tls.md.
#
# For kubeadm, build an image that runs as root and is named etcd (docs/deploy/kubernetes.md):
#
#   docker build -f packaging/Dockerfile --build-arg RUN_AS=0:0 -t REGISTRY/etcd:3.6.14-quorate.0.6.0 target/package/image
FROM scratch
# Set automatically by BuildKit.
ARG TARGETARCH
COPY ${TARGETARCH}/ /
COPY --chown=65532:65532 data /data
# kubeadm's manifest sets no user, and its certificates and data directory belong to root.
ARG RUN_AS=65532:65532
USER ${RUN_AS}
# A pod's `command` replaces the entry point and is looked up in PATH. kubeadm uses `etcd`.
ENV PATH=/usr/local/bin:/usr/bin
VOLUME /data
WORKDIR /data
EXPOSE 2379 2380
ENTRYPOINT ["/usr/bin/entrypoint"]
