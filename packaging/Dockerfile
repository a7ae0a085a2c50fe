# A small image with the server, its tools and BusyBox's shell. It runs as UID 65532 and stores its data in /data.
#
#   packaging/package.sh && docker build -f packaging/Dockerfile -t quorate:0.6.0 target/package/image
#   docker run -p 2379:2379 -v quorate:/data quorate:0.6.0 \
#     --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://localhost:2379
#   docker run -it -v quorate:/data quorate:0.6.0 sh
#
# For kubeadm, build an image that runs as root and is named etcd (docs/kubernetes.md):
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
