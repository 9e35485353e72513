# The context is the root of the repository: `make image`.
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --release -p corering && strip --strip-debug target/release/corering

FROM debian:bookworm-slim
RUN useradd --uid 10001 --user-group --home-dir /data corering && install -d -o corering -g corering -m 700 /data
COPY --from=build /src/target/release/corering /usr/local/bin/
COPY LICENSE-APACHE LICENSE-MIT packaging/THIRD-PARTY.txt /usr/share/doc/corering/
# Protected mode refuses clients outside the container until CORERING_REQUIREPASS is set.
ENV CORERING_DIR=/data CORERING_BIND=0.0.0.0
USER 10001:10001
VOLUME /data
EXPOSE 6380
ENTRYPOINT ["corering"]
CMD ["serve"]
