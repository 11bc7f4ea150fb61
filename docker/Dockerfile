# docker build -f docker/Dockerfile -t tertulia .   (run from the repository root)

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY config config
COPY src src
# Not built, but Cargo reads the manifest of every workspace member.
COPY tests/workspace-hack tests/workspace-hack
RUN cargo build --profile dist --locked && cp target/dist/tertulia /usr/local/bin/tertulia

FROM debian:bookworm-slim
# curl is needed only for the health check.
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl \
    && rm -rf /var/lib/apt/lists/*
# A new volume is owned by the node's user. It is also writable by group 0, for platforms that assign an arbitrary user id.
RUN useradd --system --uid 10001 tertulia \
    && install -d -o tertulia -g 0 -m 0770 /data \
    && install -d -o tertulia -m 0755 /trust
COPY --from=build /usr/local/bin/tertulia /usr/local/bin/tertulia
USER 10001
ENV TERTULIA_DATA_DIR=/data
# Only administrators create users. The first one registers with /data/setup-token.
ENV TERTULIA_AUTH__REGISTRATION=closed
VOLUME /data
EXPOSE 7420 7421/tcp 7421/udp
HEALTHCHECK --interval=2s --timeout=5s --start-period=60s --retries=3 \
    CMD ["curl", "-fsS", "--cacert", "/data/ca.pem", "https://localhost:7420/readyz"]
ENTRYPOINT ["tertulia"]
CMD ["serve"]
