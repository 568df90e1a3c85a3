//! Writes container images without a container engine.
//!
//! An archive follows the OCI Image Layout Specification. Like the output of `docker save`, it also
//! has a `manifest.json` that refers to the same blobs, for programs that read only Docker's format.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde_json::{Value, json};

use super::{
    files::{self, Compression},
    release::architecture,
};

const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const GZIP_LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// A directory of blobs, which several images can share.
pub struct Layout {
    dir: PathBuf,
    compression: Option<Compression>,
}

pub struct Layer {
    blob: Blob,
    /// The digest of the uncompressed archive.
    diff_id: String,
}

pub struct Image<'a> {
    /// The repository and the tag.
    pub name: String,
    /// The execution parameters, such as `Entrypoint` and `User`.
    pub config: Value,
    /// The layers, starting with the lowest.
    pub layers: &'a [&'a Layer],
}

struct Blob {
    /// The path within the layout.
    path: String,
    descriptor: Value,
}

impl Layout {
    pub fn create(dir: PathBuf, compression: Option<Compression>) -> anyhow::Result<Self> {
        fs::create_dir_all(dir.join("blobs/sha256"))?;
        files::write(&dir.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
        Ok(Self { dir, compression })
    }

    /// Moves an uncompressed tar archive into the layout.
    pub fn add_layer(&self, archive: &Path) -> anyhow::Result<Layer> {
        let diff_id = format!("sha256:{}", files::sha256(archive)?);
        let blob = match self.compression {
            Some(level) => self.add_blob(&files::gzip(archive, level)?, GZIP_LAYER_TYPE)?,
            None => self.add_blob(archive, LAYER_TYPE)?,
        };
        Ok(Layer { blob, diff_id })
    }

    /// Writes an archive that contains only `image`.
    pub fn export(&self, image: &Image, archive: &Path) -> anyhow::Result<()> {
        let layers = || image.layers.iter();
        let diff_ids: Vec<_> = layers().map(|layer| &layer.diff_id).collect();
        let descriptors: Vec<_> = layers().map(|layer| &layer.blob.descriptor).collect();
        let layer_paths: Vec<_> = layers().map(|layer| layer.blob.path.as_str()).collect();
        let created = files::source_date("+%Y-%m-%dT%H:%M:%SZ")?;
        let history =
            vec![json!({"created": created, "created_by": "cargo xtask"}); diff_ids.len()];

        let config = json!({
            "created": created,
            "architecture": architecture()?,
            "os": "linux",
            "config": image.config,
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
            "history": history,
        });
        let config = self.add_json(&config, CONFIG_TYPE)?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": config.descriptor,
            "layers": descriptors,
        });
        let mut manifest = self.add_json(&manifest, MANIFEST_TYPE)?;
        // containerd and Docker take the name from the first annotation, and Podman from the second.
        manifest.descriptor["annotations"] = json!({
            "io.containerd.image.name": image.name,
            "org.opencontainers.image.ref.name": image.name,
        });
        let index = json!({
            "schemaVersion": 2,
            "mediaType": INDEX_TYPE,
            "manifests": [manifest.descriptor],
        });
        files::write(&self.dir.join("index.json"), index.to_string())?;
        let docker_manifest = json!([{
            "Config": config.path,
            "RepoTags": [image.name],
            "Layers": layer_paths,
        }]);
        files::write(&self.dir.join("manifest.json"), docker_manifest.to_string())?;

        let mut members = vec![
            "oci-layout",
            "index.json",
            "manifest.json",
            &manifest.path,
            &config.path,
        ];
        members.extend(layer_paths);
        files::archive(&self.dir, &members, archive)
    }

    fn add_json(&self, document: &Value, media_type: &str) -> anyhow::Result<Blob> {
        let file = self.dir.join("blob.json");
        files::write(&file, document.to_string())?;
        self.add_blob(&file, media_type)
    }

    fn add_blob(&self, file: &Path, media_type: &str) -> anyhow::Result<Blob> {
        let digest = files::sha256(file)?;
        let descriptor = json!({
            "mediaType": media_type,
            "digest": format!("sha256:{digest}"),
            "size": fs::metadata(file)?.len(),
        });
        let path = format!("blobs/sha256/{digest}");
        fs::rename(file, self.dir.join(&path))
            .with_context(|| format!("cannot add {} to the image", file.display()))?;
        Ok(Blob { path, descriptor })
    }
}
