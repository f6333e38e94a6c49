# deploy/docker/build prepares the context of this file. The image has no shell and no libraries.
FROM scratch
LABEL org.opencontainers.image.title="Quorate" \
      org.opencontainers.image.description="A replicated, linearizable key-value store" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY root/ /
COPY --chown=4747:4747 owned/ /
USER 4747:4747
WORKDIR /data
VOLUME /data
# The ports of the registry server, the node, HTTP, the etcd API and MQTT.
EXPOSE 4747 4748 4780 2379 1883
ENV PATH=/usr/local/bin \
    TMPDIR=/data \
    QUORATE_DATA=/data \
    QUORATE_LISTEN=0.0.0.0:4747 \
    QUORATE_HTTP=0.0.0.0:4780
HEALTHCHECK --interval=5s --timeout=5s --start-period=1m CMD ["quorate", "ready"]
ENTRYPOINT ["quorate"]
# The default command runs one machine without TLS, for evaluation. A custom command must pass --tls or --insecure.
CMD ["serve", "--insecure", "--etcd", "0.0.0.0:2379", "--mqtt", "0.0.0.0:1883"]
