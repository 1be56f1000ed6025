# From the repository's root: docker build -f deploy/Dockerfile -t keypact:0.1.2 .
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist -p keypact-cli --no-default-features

FROM debian:bookworm-slim
RUN useradd --uid 10001 --user-group keypact && install -d -o keypact -g keypact /data
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/dist/keypact /usr/local/bin/
USER 10001:10001
VOLUME /data
WORKDIR /data
# Clients, peers, admin HTTP.
EXPOSE 7001 7101 7201
ENTRYPOINT ["keypact"]
CMD ["serve", "--dir", "/data/node"]
