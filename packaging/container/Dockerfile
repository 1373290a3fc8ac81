# Runs a Grapevine agent in a container. From the repository root:
#
#     docker build --file packaging/container/Dockerfile --tag grapevine .
#     docker run --rm --volume keys:/var/lib/grapevine grapevine \
#       keygen --output /var/lib/grapevine/cluster.keys
#     docker network create gossip
#     docker run --init --network gossip --name web-1 --env GRAPEVINE_NAME=web-1 \
#       --volume keys:/keys --env GRAPEVINE_KEY_FILE=/keys/cluster.keys \
#       --env GRAPEVINE_SEED=web-1 --env GRAPEVINE_CLUSTER=shop-staging grapevine
#     docker exec web-1 grapevine members
#
# GRAPEVINE_CLUSTER is required, because the agent saves the shared keys. Choose a name that no
# other cluster has.
#
# Every member needs the same key file, with mode 600 and owned by the container's user (65534).
# Mount its directory rather than the file itself, or the container won't notice when the file is
# replaced on the host. Behind a published port, the node must also advertise the host's address:
#
#     docker run --init --publish 9000:9000/udp --env GRAPEVINE_ADVERTISE=10.0.0.7:9000 \
#       --env GRAPEVINE_NAME=web-1 --env GRAPEVINE_SEED=10.0.0.7,10.0.0.8 \
#       --volume /etc/grapevine:/keys --env GRAPEVINE_KEY_FILE=/keys/cluster.keys \
#       --env GRAPEVINE_CLUSTER=shop-staging grapevine
#
# `--init` reaps any processes that GRAPEVINE_ON_EVENT commands leave behind.
FROM rust:1.100-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo install --path crates/cli --profile small --locked --root /grapevine

FROM debian:bookworm-slim
COPY --from=build /grapevine/bin/grapevine /usr/local/bin/
COPY LICENSE-* packaging/LICENSE-THIRD-PARTY /usr/share/doc/grapevine/
# Docker and OpenShift put arbitrary users, as in `--user 1000`, in the root group.
RUN install -d -m 775 -o nobody -g root /run/grapevine /var/lib/grapevine
USER nobody
# Volumes stay writable if the root is read-only. To keep the shared keys when you replace the
# container, name the second one: --volume web-1:/var/lib/grapevine
VOLUME /run/grapevine /var/lib/grapevine
ENV GRAPEVINE_CONTROL=/run/grapevine/control.sock GRAPEVINE_DATA_DIR=/var/lib/grapevine
# The node advertises the container's own address. Set GRAPEVINE_ADVERTISE only if other members
# can't reach that address, for example behind a published port.
ENV GRAPEVINE_BIND=0.0.0.0:9000
EXPOSE 9000/udp
# The container is healthy once the node has joined and holds its name. The retries outlast the
# detection of a predecessor's crash. In Docker Swarm, use tasks.SERVICE as the seed, because the
# service's own name leads to a load balancer. Swarm only lists healthy containers in its DNS, so
# also pass --no-healthcheck.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=12 CMD ["grapevine", "health"]
# On SIGTERM the agent leaves the cluster. Docker kills it after 10 s, so if calls can take longer,
# pass --stop-timeout 40.
STOPSIGNAL SIGTERM
ENTRYPOINT ["grapevine"]
CMD ["agent"]
