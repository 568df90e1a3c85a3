# The image of pacsvault, with the programs and nothing else that runs: no shell, no package manager, no root.
#
#   cargo xtask image                                   from the programs that are built already; what we test
#   podman build --tag localhost/pacsvault:0.1.0 .      compiles in a container; docker with BuildKit does the same
#
# The image for backups and drills has dcmdump and ssh besides:
#
#   cargo xtask image --backup
#   podman build --build-arg OPTIONS=--backup --tag localhost/pacsvault-backup:0.1.0 .
#
# The stage "files" is the file system of the image. `cargo xtask image` gives a folder of that name in its place.
FROM docker.io/library/rust:1.95-bookworm AS files
RUN apt-get update && apt-get install -y --no-install-recommends cmake libclang-dev libssl-dev dcmtk openssh-client
ARG OPTIONS=
WORKDIR /src
COPY . .
# RocksDB is most of a first build, and stays in the cache until its version or the compiler changes.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --release --workspace --bin pacsvault-node --bin pacsvault --bin pacsvault-gateway \
    && PACSVAULT_BIN_DIR=/src/target/release cargo xtask image $OPTIONS --files /files

FROM scratch
COPY --from=files /files /
ENV PATH=/usr/local/bin
USER 65532:65532
EXPOSE 7400 9400
ENTRYPOINT ["pacsvault-node"]
