//! Generates the gRPC API references from the comments in the `.proto` files.
//!
//! Comments are copied as Markdown. A file comment becomes the introduction.
//! Every service, RPC, message, field, enum and enum value must have a comment.

use std::{fmt::Write, fs, path::PathBuf};

use anyhow::{Context, ensure};
use protox::{
    Compiler,
    prost_reflect::{
        EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, ServiceDescriptor,
    },
};

use crate::tools;

const PUBLIC_PAGE: &str = "docs/reference/grpc-api.md";
const CLUSTER_PAGE: &str = "docs/reference/cluster-api.md";
const PUBLIC_FILE: &str = "pacsvault/dicom/v1/dicom.proto";
const SERVICE_FILES: [&str; 2] = [
    "pacsvault/admin/v1/services.proto",
    "pacsvault/internal/v1/storage.proto",
];
/// The location of the package, relative to `proto/`.
const PACKAGE_DIR: &str = "pacsvault/v1";

/// The documented files in the order of the cluster page, each with the title of its section.
const TYPE_FILES: [(&str, &str); 27] = [
    ("archive.proto", "Archive types"),
    (COMMON_FILE, "Common types"),
    ("admin.proto", "Administration types"),
    ("health.proto", "Health types"),
    ("monitoring.proto", "Health check types"),
    ("evidence.proto", "Health evidence types"),
    ("governance.proto", "Governance types"),
    ("identity.proto", "Patient identity types"),
    ("jobs.proto", "Job types"),
    ("labels.proto", "Label types"),
    ("policy.proto", "Policy types"),
    ("config.proto", "Configuration types"),
    ("enrollment.proto", "Enrollment types"),
    ("share.proto", "Share link types"),
    ("capacity.proto", "Capacity types"),
    ("report.proto", "Job report types"),
    ("packs.proto", "Pack types"),
    ("packing.proto", "Packing types"),
    ("tier.proto", "Cold tier types"),
    ("usage.proto", "Usage types"),
    ("queue.proto", "Store-and-forward types"),
    ("buckets.proto", "Bucket types"),
    ("catalog.proto", "Catalog types"),
    ("recovery.proto", "Disaster recovery types"),
    ("erasure.proto", "Erasure types"),
    ("feed.proto", "Change feed types"),
    ("weak_settings.proto", "Security check types"),
];
const COMMON_FILE: &str = "types.proto";
const INTERNAL_FILES: [&str; 3] = ["internal.proto", "records.proto", "site_cache.proto"];

/// The source location of the `syntax` statement, to which the file comment is attached.
const SYNTAX_PATH: [i32; 1] = [12];

const PUBLIC_INTRODUCTION: &str = "\
# gRPC API

This page is the reference for `pacsvault.dicom.v1`, the API for applications. For worked examples, see
[Write a gateway in Python](../developers/grpc-python.md) and [Use the Rust client](../developers/rust-client.md).
Error codes are listed in the [error reference](errors/README.md).

The definition is `proto/api/pacsvault/dicom/v1/dicom.proto`, and nodes also serve it through gRPC reflection.
";

const CLUSTER_INTRODUCTION: &str = "\
# Cluster API

The `pacsvault` command and the gateway use the packages `pacsvault.admin.v1` and `pacsvault.internal.v1`, whose
messages are in `pacsvault.v1`. Applications use the [public API](grpc-api.md) instead. The services for shards,
consensus and repair are not described here.
";

/// Writes the page.
pub fn write() -> anyhow::Result<()> {
    tools::write_generated(&generated_files()?)
}

/// Fails if the page is out of date or a public definition has no comment.
pub fn check() -> anyhow::Result<()> {
    tools::check_generated(&generated_files()?)
}

fn generated_files() -> anyhow::Result<[(PathBuf, String); 2]> {
    let files = compile("proto/api", &[PUBLIC_FILE.to_owned()])?;
    let public = render(PUBLIC_INTRODUCTION, &files, PUBLIC_FILE, &["Messages"])?;
    Ok([
        (tools::root().join(PUBLIC_PAGE), public),
        (tools::root().join(CLUSTER_PAGE), render_cluster_page()?),
    ])
}

fn render_cluster_page() -> anyhow::Result<String> {
    let include_dir = tools::root().join("proto");
    for entry in fs::read_dir(include_dir.join(PACKAGE_DIR))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_listed = INTERNAL_FILES.contains(&name.as_str())
            || TYPE_FILES.iter().any(|(file, _)| *file == name);
        ensure!(
            is_listed,
            "{name} is neither public nor internal; list it in xtask/src/grpc_reference.rs"
        );
    }
    let paths = TYPE_FILES.map(|(file, _)| format!("{PACKAGE_DIR}/{file}"));
    let files = compile(
        "proto",
        &[&paths[..], &SERVICE_FILES.map(str::to_owned)].concat(),
    )?;
    render(
        CLUSTER_INTRODUCTION,
        &files,
        COMMON_FILE,
        &TYPE_FILES.map(|(_, title)| title),
    )
}

fn compile(include_dir: &str, paths: &[String]) -> anyhow::Result<Vec<FileDescriptor>> {
    let mut compiler = Compiler::new([tools::root().join(include_dir)])?;
    compiler.include_source_info(true).open_files(paths)?;
    let pool = compiler.descriptor_pool();
    paths
        .iter()
        .map(|path| {
            pool.get_file_by_name(path)
                .with_context(|| format!("{path} was not compiled"))
        })
        .collect()
}

/// Renders the services of all `files`, and the types of those that have an entry in `titles`.
fn render(
    introduction: &str,
    files: &[FileDescriptor],
    common_file: &str,
    titles: &[&str],
) -> anyhow::Result<String> {
    let services: Vec<ServiceDescriptor> =
        files.iter().flat_map(FileDescriptor::services).collect();
    let mut page = format!(
        "<!-- Generated by `cargo xtask fix` from proto/. Do not edit. -->\n{introduction}\n| Service | Purpose |\n|---|---|\n"
    );
    for service in &services {
        let description = one_line(&comment(
            &service.parent_file(),
            service.path(),
            service.full_name(),
        )?);
        let summary = description
            .split_inclusive(". ")
            .next()
            .unwrap_or_default()
            .trim_end();
        writeln!(
            page,
            "| [{}](#{}-service) | {summary} |",
            service.name(),
            anchor(service.name())
        )?;
    }

    let common = files
        .iter()
        .find(|file| file.name().ends_with(common_file))
        .context("no common file")?;
    let file_comment = comment(common, &SYNTAX_PATH, common_file)?;
    let first_heading = file_comment
        .find("\n## ")
        .context("the file comment of types.proto has no sections")?;
    writeln!(page, "{}", &file_comment[first_heading..])?;

    for service in &services {
        write_service(&mut page, service)?;
    }
    for (file, title) in files.iter().zip(titles) {
        writeln!(
            page,
            "\n## {title}\n\nThese types are defined in `{}`.",
            file.name()
        )?;
        for message in file.messages() {
            write_message(&mut page, &message)?;
        }
        for enumeration in file.enums() {
            write_enum(&mut page, &enumeration)?;
        }
    }
    Ok(page)
}

fn write_service(page: &mut String, service: &ServiceDescriptor) -> anyhow::Result<()> {
    let file = service.parent_file();
    writeln!(
        page,
        "\n## {} service\n\n{}",
        service.name(),
        comment(&file, service.path(), service.full_name())?
    )?;
    let stream_prefix = |is_stream: bool| if is_stream { "stream of " } else { "" };
    for method in service.methods() {
        writeln!(page, "\n### {}.{}\n", service.name(), method.name())?;
        writeln!(
            page,
            "{}\n",
            comment(&file, method.path(), method.full_name())?
        )?;
        let request = type_link(method.input().full_name());
        let response = type_link(method.output().full_name());
        writeln!(
            page,
            "- Request: {}{request}",
            stream_prefix(method.is_client_streaming())
        )?;
        writeln!(
            page,
            "- Response: {}{response}",
            stream_prefix(method.is_server_streaming())
        )?;
    }
    Ok(())
}

fn write_message(page: &mut String, message: &MessageDescriptor) -> anyhow::Result<()> {
    let file = message.parent_file();
    let description = comment(&file, message.path(), message.full_name())?;
    writeln!(
        page,
        "\n### {}\n\n{description}\n",
        short_name(message.full_name())
    )?;
    // The descriptor orders fields by number, but the order of declaration keeps related fields
    // together.
    let mut fields: Vec<FieldDescriptor> = message.fields().collect();
    fields.sort_by(|left, right| left.path().cmp(right.path()));
    if fields.is_empty() {
        writeln!(page, "This message has no fields.")?;
    } else {
        writeln!(
            page,
            "| Field | Number | Type | Description |\n|---|---|---|---|"
        )?;
    }
    for field in &fields {
        let description = table_cell(&comment(&file, field.path(), field.full_name())?);
        writeln!(
            page,
            "| `{}` | {} | {} | {description} |",
            field.name(),
            field.number(),
            field_type(field)
        )?;
    }
    for oneof in message.oneofs().filter(|oneof| !oneof.is_synthetic()) {
        let description = one_line(&comment(&file, oneof.path(), oneof.full_name())?);
        writeln!(page, "\nOneof `{}`: {description}", oneof.name())?;
    }
    for nested in message
        .child_messages()
        .filter(|nested| !nested.is_map_entry())
    {
        write_message(page, &nested)?;
    }
    message
        .child_enums()
        .try_for_each(|nested| write_enum(page, &nested))
}

fn write_enum(page: &mut String, enumeration: &EnumDescriptor) -> anyhow::Result<()> {
    let file = enumeration.parent_file();
    let description = comment(&file, enumeration.path(), enumeration.full_name())?;
    writeln!(
        page,
        "\n### {}\n\n{description}\n",
        short_name(enumeration.full_name())
    )?;
    writeln!(page, "| Value | Number | Description |\n|---|---|---|")?;
    for value in enumeration.values() {
        let description = table_cell(&comment(&file, value.path(), value.full_name())?);
        writeln!(
            page,
            "| `{}` | {} | {description} |",
            value.name(),
            value.number()
        )?;
    }
    Ok(())
}

fn field_type(field: &FieldDescriptor) -> String {
    let kind = field.kind();
    if let Some(entry) = kind.as_message().filter(|message| message.is_map_entry()) {
        let key = kind_name(&entry.map_entry_key_field().kind());
        let value = kind_name(&entry.map_entry_value_field().kind());
        return format!("map from {key} to {value}");
    }
    let name = kind_name(&kind);
    match field.containing_oneof() {
        // Proto3 represents an `optional` field as a synthetic oneof.
        Some(oneof) if oneof.is_synthetic() => format!("optional {name}"),
        Some(oneof) => format!("{name} (oneof `{}`)", oneof.name()),
        None if field.is_list() => format!("repeated {name}"),
        None => name,
    }
}

fn kind_name(kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => type_link(message.full_name()),
        Kind::Enum(enumeration) => type_link(enumeration.full_name()),
        // The debug format of a scalar kind is its name in the protobuf language.
        scalar => format!("`{scalar:?}`"),
    }
}

/// Returns the comment that precedes the definition at `path`. `name` identifies the definition in
/// errors.
fn comment(file: &FileDescriptor, path: &[i32], name: &str) -> anyhow::Result<String> {
    let source_info = file.file_descriptor_proto().source_code_info.as_ref();
    let location =
        source_info.and_then(|info| info.location.iter().find(|location| location.path == path));
    let text = location.and_then(|location| location.leading_comments.as_deref());
    let text = text.with_context(|| format!("{name} in {} has no comment", file.name()))?;
    let lines: Vec<&str> = text
        .lines()
        .map(|line| line.strip_prefix(' ').unwrap_or(line))
        .collect();
    Ok(lines.join("\n"))
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn table_cell(text: &str) -> String {
    one_line(text).replace('|', "\\|")
}

fn short_name(full_name: &str) -> &str {
    full_name
        .split_once(".v1.")
        .map_or(full_name, |(_, name)| name)
}

fn type_link(full_name: &str) -> String {
    let name = short_name(full_name);
    format!("[{name}](#{})", anchor(name))
}

/// Returns the anchor that mdBook and GitHub derive from a heading that consists of a type name.
fn anchor(name: &str) -> String {
    name.replace('.', "").to_lowercase()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn links_have_unique_targets() -> anyhow::Result<()> {
        let page = render_cluster_page()?;
        let mut anchors = BTreeSet::new();
        for heading in page.lines().filter(|line| line.starts_with('#')) {
            let title = heading.trim_start_matches('#').trim();
            ensure!(
                anchors.insert(anchor(title).replace(' ', "-")),
                "the anchor of {heading:?} is not unique"
            );
        }
        for link in page.split("](#").skip(1) {
            let (target, _) = link.split_once(')').context("unterminated link")?;
            ensure!(
                anchors.contains(target),
                "no heading has the anchor {target}"
            );
        }
        Ok(())
    }

    #[test]
    fn field_types_use_protobuf_names() -> anyhow::Result<()> {
        let page = render_cluster_page()?;
        for row in [
            "| `key` | 1 | [ObjectKey](#objectkey) |",
            "| `len_bytes` | 4 | optional `uint64` |",
            "| `data` | 2 | `bytes` (oneof `part`) |",
            "| `versions` | 1 | map from `uint32` to `uint64` |",
        ] {
            ensure!(
                page.contains(row),
                "the page has no row that begins with {row}"
            );
        }
        Ok(())
    }
}
