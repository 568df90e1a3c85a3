//! The text that describes a running development cluster.

use pacsvault_cli::dev::info::{AccessKey, ClusterInfo, Dicom, ProcessInfo};

use crate::output::{format_table, path_text};

/// Returns the shell commands that make other `pacsvault` commands use this cluster.
pub fn selection_commands(info: &ClusterInfo) -> String {
    let config = info.config.to_string_lossy().replace('\'', r"'\''");
    format!(
        "unset PACSVAULT_ENDPOINTS PACSVAULT_CA PACSVAULT_CERT PACSVAULT_KEY PACSVAULT_KEYRING \
         PACSVAULT_TOKEN\nexport PACSVAULT_CONFIG='{config}'"
    )
}

/// Returns example commands, each with a description. `needs_export` adds the command that selects
/// this cluster.
pub fn examples(info: &ClusterInfo, needs_export: bool) -> Vec<(&'static str, String)> {
    let Dicom {
        host,
        port,
        ae_title,
    } = &info.dicom;
    let AccessKey {
        access_key_id,
        secret_access_key,
    } = &info.s3.access_key;
    let curl = match &info.web_token {
        Some(token) => format!("curl --oauth2-bearer {token}"),
        None => "curl".to_owned(),
    };
    let mut examples = Vec::new();
    if needs_export {
        examples.push((
            "Select this cluster. Without this step, pacsvault commands do not use it",
            selection_commands(info),
        ));
    }
    examples.extend([
        (
            "Print a new sign-in link for the web application",
            format!("pacsvault access login --web {}", info.web_url),
        ),
        (
            "Store a synthetic study",
            "pacsvault study generate first-study --slices 20 --seed 101 && pacsvault study put \
             first-study"
                .to_owned(),
        ),
        (
            "Send DICOM files with DCMTK",
            format!(
                "pacsvault study generate second-study --slices 20 --seed 102\nstorescu -aec \
                 {ae_title} {host} {port} +sd second-study"
            ),
        ),
        (
            "Search with DICOMweb",
            format!("{curl} {}/studies", info.dicomweb_url),
        ),
        (
            "Create a bucket with S3",
            format!(
                "export AWS_ACCESS_KEY_ID={access_key_id} \
                 AWS_SECRET_ACCESS_KEY={secret_access_key}\naws --endpoint-url {} s3 mb \
                 s3://reports",
                info.s3.endpoint_url
            ),
        ),
        (
            "Simulate a 30-second outage of site b, and watch failover and repair",
            "pacsvault dev restart b & pacsvault status --watch".to_owned(),
        ),
    ]);
    examples
}

/// Returns the addresses and the example commands as text.
pub fn summary(info: &ClusterInfo, needs_export: bool) -> String {
    let Dicom {
        host,
        port,
        ae_title,
    } = &info.dicom;
    let lifetime = if info.temporary {
        "deleted when the cluster stops"
    } else {
        "kept when the cluster stops"
    };
    let mut lines = vec![
        format!("  DICOM           {host}:{port}, AE title {ae_title}"),
        format!("  DICOMweb        {}", info.dicomweb_url),
        format!("  Web application {}", info.web_url),
        format!("  S3              {}", info.s3.endpoint_url),
        format!(
            "  Console         {}",
            info.console_url
                .as_deref()
                .unwrap_or("unavailable: no node is running")
        ),
        format!(
            "  Data directory  {} ({lifetime})",
            path_text(&info.data_dir)
        ),
    ];
    if let Some(path) = &info.sample_cd {
        lines.push(format!("  CD to import    {}", path_text(path)));
    }
    if let Some(token) = &info.web_token {
        lines.push(format!("  Web token       {token}"));
    }
    lines.push("\nTry these commands in another terminal:".to_owned());
    for (description, commands) in examples(info, needs_export) {
        lines.push(format!("\n  # {description}"));
        lines.extend(commands.lines().map(|command| format!("  {command}")));
    }
    lines.join("\n")
}

pub fn process_table(info: &ClusterInfo) -> String {
    let row = |process: &ProcessInfo| {
        let or_dash = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".to_owned());
        vec![
            process.name.clone(),
            or_dash(&process.site),
            if process.pid.is_some() {
                "running"
            } else {
                "stopped"
            }
            .to_owned(),
            or_dash(&process.pid.map(|pid| pid.to_string())),
            or_dash(&process.grpc_address),
            process.operations_url.clone(),
        ]
    };
    let rows: Vec<Vec<String>> = info.processes.iter().map(row).collect();
    format_table(
        &["PROCESS", "SITE", "STATE", "PID", "GRPC", "OPERATIONS"],
        &rows,
    )
}
