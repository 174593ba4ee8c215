# Build from the repository's root: docker build -f ops/deploy/Dockerfile -t cairn .
FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --profile dist && strip --strip-debug -o /cairn target/dist/cairn

FROM debian:bookworm-slim
# A new named volume inherits the owner of the directory that it is mounted on.
RUN groupadd --gid 10001 cairn \
    && useradd --uid 10001 --gid cairn --home-dir /var/lib/cairn --no-create-home --shell /usr/sbin/nologin cairn \
    && install -d -o cairn -g cairn -m 0700 /var/lib/cairn
# For backups to S3.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /cairn /usr/local/bin/cairn
# Numeric, so that Kubernetes can check runAsNonRoot.
USER 10001:10001
VOLUME /var/lib/cairn
# Clients, peers, HTTP.
EXPOSE 7101 7201 7301
ENTRYPOINT ["cairn"]
CMD ["--help"]
