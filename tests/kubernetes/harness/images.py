"""Derives container images in which some of the programs are replaced."""

import hashlib
import io
import json
import tarfile

IMAGE_REPOSITORY = "localhost/pacsvault"
PROGRAMS = ("pacsvault", "pacsvault-node", "pacsvault-gateway")
PROGRAM_DIRECTORY = "usr/local/bin"


def derive_image(base_archive, tag, programs, destination):
    """Writes an OCI archive that adds one layer with `programs`, a mapping from program names to files.

    The archive omits the layers of the base image, so it can only be imported where that image is present.
    """
    with tarfile.open(base_archive) as base:
        index = json.load(base.extractfile("index.json"))
        manifest = json.load(base.extractfile(_blob_path(index["manifests"][0])))
        config = json.load(base.extractfile(_blob_path(manifest["config"])))

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as files:
        for name, source in programs.items():
            _add_file(files, f"{PROGRAM_DIRECTORY}/{name}", source.read_bytes())

    with tarfile.open(destination, "w") as archive:
        layer_descriptor = _add_blob(archive, "layer.v1.tar", layer.getvalue())
        config["rootfs"]["diff_ids"].append(layer_descriptor["digest"])
        config.pop("history", None)
        manifest["layers"].append(layer_descriptor)
        manifest["config"] = _add_blob(archive, "config.v1+json", json.dumps(config).encode())
        descriptor = _add_blob(archive, "manifest.v1+json", json.dumps(manifest).encode())
        descriptor["annotations"] = {"io.containerd.image.name": f"{IMAGE_REPOSITORY}:{tag}"}
        _add_file(archive, "index.json", json.dumps({"schemaVersion": 2, "manifests": [descriptor]}).encode())
        _add_file(archive, "oci-layout", b'{"imageLayoutVersion": "1.0.0"}')


def _blob_path(descriptor):
    return "blobs/" + descriptor["digest"].replace(":", "/")


def _add_blob(archive, kind, content):
    descriptor = {
        "mediaType": f"application/vnd.oci.image.{kind}",
        "digest": f"sha256:{hashlib.sha256(content).hexdigest()}",
        "size": len(content),
    }
    _add_file(archive, _blob_path(descriptor), content)
    return descriptor


def _add_file(archive, path, content):
    entry = tarfile.TarInfo(path)
    entry.size = len(content)
    entry.mode = 0o755
    archive.addfile(entry, io.BytesIO(content))
