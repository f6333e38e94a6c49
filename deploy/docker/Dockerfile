# docker build -f deploy/docker/Dockerfile -t quorate .
FROM rust:1-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --profile dist --locked -p quorate -p quorate-ledger-cli

FROM debian:bookworm-slim
RUN useradd --uid 4747 --create-home --home-dir /data quorate
COPY --from=build /source/target/dist/quorate /source/target/dist/quorate-ledger /usr/local/bin/
USER quorate
WORKDIR /data
VOLUME /data
EXPOSE 4747 4748 4780 1883 8883
ENV QUORATE_DATA=/data
STOPSIGNAL SIGTERM
ENTRYPOINT ["quorate"]
CMD ["serve"]
