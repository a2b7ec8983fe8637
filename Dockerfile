# syntax=docker/dockerfile:1
# Builds one small image with all Rampmeter binaries. Each service in docker-compose.yml runs one of them.
# `docker build --build-arg PROFILED=yes --ulimit nofile=16384 .` takes longer, but builds the
# agent with profile-guided optimisation, so that it uses less CPU. See tools/bench/pgo.sh.

FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
COPY . .
ARG PROFILED=
# The commit that `--version` prints. Set it with `--build-arg RAMPMETER_COMMIT=$(git rev-parse --short HEAD)`.
ARG RAMPMETER_COMMIT=
RUN if [ -n "$PROFILED" ]; then \
        apt-get update \
        && apt-get install --yes --no-install-recommends wrk nghttp2-client bolt-19 \
            nginx-light haproxy python3 openssl \
        && rustup component add llvm-tools \
        && tools/bench/pgo.sh --check; \
    fi
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked \
        --bin control-plane --bin gateway-agent --bin rampctl --bin rampmeter-demo \
    && mkdir /out \
    && cp target/dist/control-plane target/dist/gateway-agent \
          target/dist/rampctl target/dist/rampmeter-demo /out/ \
    && if [ -n "$PROFILED" ]; then tools/bench/pgo.sh && cp target/pgo/gateway-agent /out/; fi

FROM debian:bookworm-slim
# Install the public CA certificates, which are needed for HTTPS backends.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --system --uid 10001 --home-dir /var/lib/rampmeter --create-home rampmeter \
    # docker-compose.yml stores its tokens in these directories.
    && install --directory --owner=rampmeter /join /scrape
COPY --from=build /out/ /usr/local/bin/
USER 10001:10001
WORKDIR /var/lib/rampmeter
# An agent saves its last decisions and configuration here. See --state-dir.
VOLUME /var/lib/rampmeter
# The control plane uses ports 7700 (gRPC) and 7780 (HTTP). The agent uses 8080 (traffic) and 9901 (admin).
EXPOSE 7700 7780 8080 9901
CMD ["control-plane", "--help"]
