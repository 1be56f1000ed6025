# From the repository's root: docker build -f deploy/Dockerfile -t keypact:0.1.2 .
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist -p keypact-cli --no-default-features
RUN cargo xtask notices --out /licenses

FROM debian:bookworm-slim
# Health checks call redis-cli.
RUN apt-get update && apt-get install --yes --no-install-recommends redis-tools && rm -r /var/lib/apt/lists
RUN useradd --uid 10001 --user-group keypact && install -d -o keypact -g keypact /data
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /usr/share/doc/ca-certificates/copyright /usr/share/doc/ca-certificates/
COPY --from=build /src/target/dist/keypact /usr/local/bin/
COPY --from=build /licenses /usr/share/doc/keypact
COPY --from=build /src/deploy/entrypoint.sh /usr/local/bin/keypact-entrypoint
RUN cd /usr/local/bin && ln -s keypact redis-server && ln -s keypact valkey-server && ln -s /usr/bin/redis-cli valkey-cli
USER 10001:10001
VOLUME /data
WORKDIR /data
# The clients of a single server; then the clients, peers and admin HTTP of a cluster's node.
EXPOSE 6379 7001 7101 7201
ENTRYPOINT ["keypact-entrypoint"]
CMD []
