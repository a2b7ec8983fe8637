# syntax=docker/dockerfile:1
# Every Rampmeter binary in one small image; docker-compose.yml picks one each.
# `docker build --build-arg PROFILED=yes --ulimit nofile=16384 .` takes longer, and makes an
# agent that needs less CPU: see bench/pgo.sh.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
COPY . .
ARG PROFILED=
# What `--version` names: `--build-arg RAMPMETER_COMMIT=$(git rev-parse --short HEAD)`.
ARG RAMPMETER_COMMIT=
RUN if [ -n "$PROFILED" ]; then \
        apt-get update \
        && apt-get install --yes --no-install-recommends wrk nghttp2-client bolt-19 llvm-19 \
            nginx-light haproxy python3 openssl \
        && bench/pgo.sh --check; \
    fi
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked \
        --bin control-plane --bin gateway-agent --bin rampctl --bin rampmeter-demo \
    && mkdir /out \
    && cp target/dist/control-plane target/dist/gateway-agent \
          target/dist/rampctl target/dist/rampmeter-demo /out/ \
    && if [ -n "$PROFILED" ]; then bench/pgo.sh && cp target/pgo/gateway-agent /out/; fi

FROM debian:bookworm-slim
# Public authorities, for backends with https.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --system --uid 10001 --home-dir /var/lib/rampmeter --create-home rampmeter \
    # Tokens of docker-compose.yml.
    && install --directory --owner=rampmeter /join /scrape
COPY --from=build /out/ /usr/local/bin/
USER 10001:10001
WORKDIR /var/lib/rampmeter
# Held decisions and configuration of an agent; see --state-dir.
VOLUME /var/lib/rampmeter
# 7700 control plane (gRPC), 7780 its HTTP port, 8080 gateway, 9901 its admin port.
EXPOSE 7700 7780 8080 9901
CMD ["control-plane", "--help"]
