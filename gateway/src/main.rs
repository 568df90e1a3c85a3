//! The `pacsvault-gateway` binary, which serves a cluster over DIMSE, DICOMweb, HL7 and S3.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context;
use clap::Parser;
use pacsvault_client::{Client, Mode};
use pacsvault_coordinator::isolation;
use pacsvault_gateway::{
    auth_failures, config::Config, conformance, convert, dicomweb, dimse, file_checks,
    gateway::Gateway, hl7, memory_limit, monitoring, outage, shutdown, tasks, weak_settings,
};
use pacsvault_gateway_s3 as s3;
use pacsvault_net::{budget, tls};
use pacsvault_ports::task;
use pacsvault_runtime::{
    allocator::{Allocator, keep_freed_memory},
    ignore_file_size_signal, log, notify_ready,
};
use pacsvault_security::http_auth::{HttpAuthenticator, Interface};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const STARTUP_LOG_INTERVAL: Duration = Duration::from_secs(15);

const AFTER_HELP: &str = r#"Examples:
  pacsvault-gateway --config gateway.toml --check
  pacsvault-gateway --config gateway.toml

Example configuration:
  [cluster]
  endpoints = ["10.1.0.5:7400"]
  ca = "pki/ca.pem"             # keyring.toml is read from the same directory
  cert = "pki/gateway-main.pem"
  key = "pki/gateway-main.key"

  [dicom]
  listen = "0.0.0.0:11112"      # DIMSE, with the AE title PACSVAULT

  [web]
  listen = "127.0.0.1:8042"     # DICOMweb (/dicom-web) and the web application
  token_file = "web-token"      # Create it with: openssl rand -hex 32

  [s3]
  listen = "127.0.0.1:9000"     # S3 API

Add each modality with `pacsvault gateway peer add`. Other AE titles are rejected.

Set PACSVAULT_LOG to change the log level, for example to info,pacsvault_gateway=debug.
For all settings, see docs/reference/gateway-configuration.md."#;

/// Serve a pacsvault cluster over DIMSE, DICOMweb, HL7 and S3
///
/// The gateway is stateless. For high availability, run two or more gateways. They receive their
/// peers and shared settings from the cluster. SIGTERM starts a graceful shutdown.
#[derive(Parser)]
#[command(name = "pacsvault-gateway", version, after_help = AFTER_HELP)]
struct Arguments {
    /// Path of the TOML configuration file
    #[arg(
        long,
        env = "PACSVAULT_GATEWAY_CONFIG",
        value_name = "FILE",
        required_unless_present = "conformance"
    )]
    config: Option<PathBuf>,
    /// Validate the configuration and certificates, then exit
    #[arg(long)]
    check: bool,
    /// Validate only the configuration file, without reading certificates or keys, then exit
    #[arg(long, conflicts_with = "check")]
    check_config: bool,
    /// Print the DICOM conformance statement as Markdown, then exit
    #[arg(long)]
    conformance: bool,
    /// Write logs as JSON, one object per line
    #[arg(long)]
    log_json: bool,
}

fn main() -> ExitCode {
    if let Some(status) = convert::run_decoder_process_if_requested() {
        return status;
    }
    pacsvault_runtime::resources::disable_core_dumps();
    keep_freed_memory();
    let arguments = Arguments::parse();
    if arguments.conformance {
        print!("{}", conformance::statement());
        return ExitCode::SUCCESS;
    }
    match start(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn start(arguments: &Arguments) -> anyhow::Result<()> {
    let path = arguments
        .config
        .clone()
        .context("no configuration file specified; use --config FILE")?;
    let config = Config::load(&path)?;
    if arguments.check_config {
        println!("{}: settings are valid", path.display());
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("pacsvault")
        .build()?;
    if arguments.check {
        let _guard = runtime.enter();
        connect(&config)?;
        if let Some(web) = &config.web {
            HttpAuthenticator::new(Interface::Web, web.access.clone(), None)?;
        }
        for settings in config.tls_settings() {
            tls::server_config(settings, &[]).map_err(anyhow::Error::msg)?;
        }
        println!("{}: configuration is valid", path.display());
        return Ok(());
    }
    let filter = std::env::var("PACSVAULT_LOG").unwrap_or_else(|_| "info".to_owned());
    // Disable the logs of the `s3s` crate, which contain entire requests, including object names
    // and signatures.
    let repeat_reporter =
        log::install_subscriber(&format!("{filter},s3s=off"), arguments.log_json, None);
    let supervision = pacsvault_runtime::supervise();
    runtime.spawn(task::service(
        "log summaries",
        repeat_reporter.run_summaries(),
    ));
    let result = task::enter("main", || runtime.block_on(serve(config, path)));
    drop(supervision);
    runtime.shutdown_timeout(Duration::from_secs(5));
    result
}

fn connect(config: &Config) -> anyhow::Result<Client> {
    let client =
        Client::connect_for_gateway(config.cluster.clone(), budget::allotments().stripe_bytes)?;
    anyhow::ensure!(
        client.mode() == Mode::Direct,
        "the gateway requires a certificate with the gateway role; issue one with `pacsvault security pki \
         issue`"
    );
    // The check is skipped while the key provider is unavailable.
    if let Ok(keyring) = client.coordinator().keyring() {
        keyring.check_tenant(&config.cluster.tenant)?;
    }
    Ok(client)
}

async fn bind(listen: std::net::SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(listen)
        .await
        .with_context(|| format!("cannot listen on {listen}"))
}

async fn serve(config: Config, path: PathBuf) -> anyhow::Result<()> {
    ignore_file_size_signal();
    // Without a handler, a SIGHUP that is meant to reload certificates would end the process.
    let _hangups = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    memory_limit::install(config.memory_limit_bytes)?;
    let metrics = monitoring::install()?;
    let renewal = config.cluster.renewal();
    renewal
        .ensure_current(&config.cluster.seed_addresses())
        .await
        .context("cannot obtain a valid certificate")?;
    let client = connect(&config)?;
    let gateway = Gateway::new(client, config.clone());
    if let Some(listen) = config.ops_listen {
        let listener = bind(listen).await?;
        tokio::spawn(task::service(
            "operations endpoint",
            monitoring::serve(gateway.clone(), listener, metrics),
        ));
    }
    let stopping_gateway = gateway.clone();
    let is_stopping = move || stopping_gateway.is_draining();
    tokio::spawn(task::service(
        "file checks",
        file_checks::run(gateway.clone(), path),
    ));
    tokio::spawn(task::service_until(
        "heartbeats",
        is_stopping.clone(),
        gateway.monitor.clone().run(),
    ));
    let mut endpoints = tokio::task::JoinSet::new();
    let mut stop_signal = std::pin::pin!(async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    });
    // Without its peers and issuers, the gateway would refuse modalities permanently or assign
    // studies to the wrong patient. A closed port makes them try again or use another gateway.
    loop {
        tokio::select! {
            () = gateway.monitor.configured() => break,
            () = &mut stop_signal => return Ok(()),
            () = tokio::time::sleep(STARTUP_LOG_INTERVAL) => {
                tracing::warn!(readiness = %gateway.monitor.readiness(), "waiting for the cluster configuration");
                // An outage of the cluster must not hold up the boot of this host.
                notify_ready();
            }
        }
    }
    let reporter = dimse::commitment::Reporter::new(gateway.clone());
    let dimse_server = dimse::server::Server::new(gateway.clone(), reporter.clone());
    for (listen, with_tls) in [
        (config.dicom.listen, false),
        (config.dicom.listen_tls, true),
    ] {
        if let Some(listen) = listen {
            let listener = bind(listen).await?;
            tracing::info!(%listen, tls = with_tls, "DIMSE endpoint listening");
            endpoints.spawn(task::service_until(
                "DIMSE endpoint",
                is_stopping.clone(),
                dimse::server::listen(dimse_server.clone(), listener, with_tls),
            ));
        }
    }
    let hl7_server = hl7::server::Server::new(gateway.clone());
    for (listen, with_tls) in [(config.hl7.listen, false), (config.hl7.listen_tls, true)] {
        if let Some(listen) = listen {
            let listener = bind(listen).await?;
            tracing::info!(%listen, tls = with_tls, "HL7 endpoint listening");
            endpoints.spawn(task::service_until(
                "HL7 endpoint",
                is_stopping.clone(),
                hl7::server::listen(hl7_server.clone(), listener, with_tls),
            ));
        }
    }
    if let Some(web) = config.web.clone() {
        let listener = bind(web.listen).await?;
        tracing::info!(listen = %web.listen, tls = web.tls.is_some(), "DICOMweb endpoint listening");
        let gateway = gateway.clone();
        endpoints.spawn(task::service_until(
            "DICOMweb endpoint",
            is_stopping.clone(),
            async move {
                if let Err(error) = dicomweb::serve(gateway, listener, web).await {
                    tracing::error!(%error, "DICOMweb endpoint failed");
                }
            },
        ));
    }
    if let Some(settings) = config.s3.clone() {
        let listener = bind(settings.listen).await?;
        let gateway = gateway.clone();
        tracing::info!(listen = %settings.listen, tls = settings.tls.is_some(), "S3 endpoint listening");
        tokio::spawn(task::service(
            "S3 lifecycle",
            s3::lifecycle_worker::run(gateway.client.clone(), gateway.monitor.config()),
        ));
        endpoints.spawn(task::service_until(
            "S3 endpoint",
            is_stopping,
            async move {
                if let Err(error) = s3::serve(
                    gateway.client.clone(),
                    gateway.stopped(),
                    listener,
                    settings,
                    gateway.monitor.config(),
                )
                .await
                {
                    tracing::error!(%error, "S3 endpoint failed");
                }
            },
        ));
    }
    tokio::spawn(task::service(
        "outage detection",
        outage::watch(gateway.clone()),
    ));
    tokio::spawn(task::service(
        "isolation detection",
        isolation::watch(gateway.client.coordinator().clone()),
    ));
    tokio::spawn(convert::check_sandbox());
    tokio::spawn(task::service(
        "authentication failures",
        auth_failures::run(gateway.client.clone()),
    ));
    let maintenance_gateway = gateway.clone();
    tokio::spawn(task::service("maintenance", async move {
        maintenance_gateway.run_maintenance().await
    }));
    tokio::spawn(task::service("storage commitment", reporter.run()));
    tokio::spawn(task::service(
        "weak settings",
        weak_settings::report_periodically(gateway.clone()),
    ));
    tokio::spawn(task::service("gateway tasks", tasks::run(gateway.clone())));
    gateway.mark_started();
    notify_ready();
    stop_signal.await;
    shutdown::run(&gateway, endpoints).await;
    Ok(())
}
