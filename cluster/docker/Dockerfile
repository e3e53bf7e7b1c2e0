# docker build -f cluster/docker/Dockerfile -t tallykeep .
#
# From the repository's root. The first build takes about 17 minutes on two cores.

FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends clang libclang-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /build
COPY . .
RUN scripts/cargo.sh build --release --locked --bin tallykeep && cp target/release/tallykeep /tallykeep

FROM debian:bookworm-slim
# The CAs that a client in the container trusts, for `--endpoint https://…` with a public certificate.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libstdc++6 \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 65532 --no-create-home --shell /usr/sbin/nologin tallykeep \
    && install -d -m 0700 -o 65532 -g 65532 /var/lib/tallykeep
COPY --from=build /tallykeep /usr/bin/tallykeep
USER 65532:65532
VOLUME /var/lib/tallykeep
EXPOSE 7001 7101
STOPSIGNAL SIGTERM
# Exits 0 once the node can serve. TALLYKEEP_ENDPOINT is https://… where clients speak TLS, with TALLYKEEP_CA.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
    CMD tallykeep status --wait-ready 2s --endpoint "${TALLYKEEP_ENDPOINT:-http://127.0.0.1:7001}"
ENTRYPOINT ["tallykeep"]
CMD ["serve", "--config", "/etc/tallykeep/node.toml", "--log-format", "json"]
