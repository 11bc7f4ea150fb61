# docker build -f docker/Dockerfile -t tertulia .   (run from the repository root)

FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY config config
COPY src src
# Not built, but Cargo reads the manifest of every workspace member.
COPY tests/common tests/common
COPY tests/workspace-hack tests/workspace-hack
COPY docker/release.sh docker/static-resolver.c docker/third_party.py docker/
COPY LICENSE CHANGELOG.md ./
RUN docker/release.sh --image-files --out /image

# release.sh also builds this stage on its own, so it can copy only from /image.
FROM scratch
COPY --from=build /image/root /
# A new volume is owned by the node's user. It is also writable by group 0, for platforms that assign an arbitrary user id.
COPY --from=build --chown=10001:0 /image/volumes /
USER 10001
ENV PATH=/usr/local/bin
ENV TERTULIA_DATA_DIR=/data
# Only administrators create users. The first one registers with /data/setup-token.
ENV TERTULIA_AUTH__REGISTRATION=closed
VOLUME /data
EXPOSE 7420 7421/tcp 7421/udp
HEALTHCHECK --interval=2s --timeout=5s --start-period=60s --retries=3 \
    CMD ["tertulia", "health"]
ENTRYPOINT ["tertulia"]
CMD ["serve"]
