# One node in a container. In the folder of the repository:
#
#     docker build --file packaging/container/Dockerfile --tag grapevine .
#     docker network create gossip
#     docker run --init --network gossip --name web-1 --env GRAPEVINE_NAME=web-1 \
#       --env GRAPEVINE_SEED=web-1 grapevine
#     docker exec web-1 grapevine members
#
# Behind a published port, the node has to advertise the address of the host:
#
#     docker run --init --publish 9000:9000/udp --env GRAPEVINE_ADVERTISE=10.0.0.7:9000 \
#       --env GRAPEVINE_NAME=web-1 --env GRAPEVINE_SEED=10.0.0.7,10.0.0.8 grapevine
#
# With pre-shared keys. The file has to belong to the container's user (65534) and have mode 600.
# Mount its folder: a file that is mounted itself does not change when it is replaced on the host.
#
#     docker run … --volume /etc/grapevine:/keys \
#       --env GRAPEVINE_KEY_FILE=/keys/cluster.keys grapevine
#
# `--init` reaps processes that commands of GRAPEVINE_ON_EVENT leave behind.
FROM rust:1-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo install --path crates/cli --profile small --locked --root /grapevine

FROM debian:bookworm-slim
COPY --from=build /grapevine/bin/grapevine /usr/local/bin/
USER nobody
# The node advertises the container's own address. Set GRAPEVINE_ADVERTISE only if the other members
# cannot reach that, as behind a published port.
ENV GRAPEVINE_BIND=0.0.0.0:9000
EXPOSE 9000/udp
# The container is healthy once the node has joined. Docker Swarm leaves other containers out of its
# DNS, so pass --no-healthcheck there if the seed is the name of this service.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s CMD ["grapevine", "health"]
# On SIGTERM the agent leaves the cluster. The 10 s that Docker waits are enough for that.
STOPSIGNAL SIGTERM
ENTRYPOINT ["grapevine"]
CMD ["agent"]
