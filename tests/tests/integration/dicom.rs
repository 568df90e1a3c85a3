//! Tests the gateway with third-party DICOM software: pynetdicom, dicomweb-client, DCMTK and
//! Orthanc. Also checks that acknowledged instances survive when a gateway or a site fails during a
//! transfer.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use pacsvault_harness::{ALLOW_UNLISTED, Cluster, Gateway, free_ports, output, peer_config};
use pacsvault_testkit::{TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, python};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
/// The size of a study whose transfer must last long enough to be interrupted.
const LONG_STUDY_SLICES: usize = 40;
/// Includes the multi-frame instance.
const LONG_STUDY_INSTANCES: usize = LONG_STUDY_SLICES + 1;

/// Reserves a port, for example for a peer to which the gateway connects.
fn reserve_port() -> anyhow::Result<u16> {
    Ok(free_ports(1)?[0])
}

fn destination_config(ae_title: &str, port: u16) -> String {
    peer_config(ae_title, &format!("address = \"127.0.0.1:{port}\""))
}

#[test]
fn dicom_services_stay_correct_after_site_loss_and_gateway_crash() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let peer_port = reserve_port()?;
        let tls_port = reserve_port()?;
        let certificate = "cert = \"../pki/node-server.pem\"\nkey = \"../pki/node-server.key\"";
        let host_config = format!(
            "listen_tls = '127.0.0.1:{tls_port}'\n[web.tls]\n{certificate}\n\
             [dicom.tls]\n{certificate}\nclient_ca = '../pki/ca.pem'"
        );
        let settings = format!(
            "{ALLOW_UNLISTED}{}{}{}",
            destination_config("PEER", peer_port),
            peer_config("TESTER", ""),
            peer_config("SECURE", "require_tls = true"),
        );
        let mut gateway = Gateway::start(&cluster.processes, "gateway", &host_config, &settings)?;
        let endpoints = [
            gateway.dicom_port.to_string(),
            tls_port.to_string(),
            gateway.web_url.replace("http", "https"),
            peer_port.to_string(),
        ];
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/services.py");
        let pki = cluster.processes.pki_dir();
        let run_case = |case: &str| {
            output(
                Command::new(python)
                    .arg(&script)
                    .arg(case)
                    .args(&endpoints)
                    .arg(&pki),
            )
        };
        // Add a peer while the gateway is running.
        let lenient_peer = peer_config("LENIENT", "storage_commitment = \"allow-degraded\"");
        cluster.processes.configure(&lenient_peer)?;
        run_case("healthy_cluster")?;
        cluster.processes.kill(|node| node.site == "c")?;
        run_case("site_offline")?;
        gateway.kill()?;
        gateway.spawn()?;
        cluster.processes.start(|node| node.site == "c")?;
        run_case("gateway_restarted")?;
        gateway.signal("TERM")?;
        ensure!(
            gateway.wait_for_exit(WAIT_TIMEOUT)?.success(),
            "the gateway did not shut down cleanly"
        );
        Ok(())
    })
}

#[test]
fn every_sample_round_trips_through_every_protocol() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let port = reserve_port()?;
        // Storage commitment with full redundancy needs more nodes, and is tested with Orthanc.
        let peer = destination_config("PEER", port) + "storage_commitment = \"allow-degraded\"\n";
        let gateway = Gateway::start(
            &cluster.processes,
            "gateway",
            "",
            &format!("{ALLOW_UNLISTED}{peer}"),
        )?;
        // Several samples share their UIDs, so the sender must be able to replace instances.
        output(
            cluster
                .processes
                .admin()
                .args(["access", "grant", "ae/TESTER", "curator"]),
        )?;
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools");
        let mut script = Command::new(python);
        script.arg(tools.join("dicom.py")).args([
            &gateway.dicom_port.to_string(),
            &gateway.web_url,
            &port.to_string(),
        ]);
        eprint!("{}", output(&mut script)?);
        // Malformed traffic from one client must not affect other clients.
        let mut hostile = Command::new(python);
        hostile
            .arg(tools.join("hostile.py"))
            .arg(gateway.dicom_port.to_string());
        eprint!("{}", output(&mut hostile)?);
        // The last sample is malformed, but complete.
        ensure_contains(
            &gateway.probe("/metrics")?.1,
            &["pacsvault_gateway_malformed_instances_total{"],
        )?;
        let resident_mib = gateway.resident_bytes() >> 20;
        ensure!(resident_mib < 512, "the gateway uses {resident_mib} MiB");
        Ok(())
    })
}

fn dcmtk(program: &str, gateway: &Gateway, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.env("TCP_NODELAY", "1").args([
        "-v",
        "-aec",
        "PACSVAULT",
        "127.0.0.1",
        &gateway.dicom_port.to_string(),
    ]);
    command.args(arguments);
    command
}

/// Generates a study that consists of `slices` CT slices and one multi-frame instance.
fn generate_study(
    cluster: &Cluster,
    seed: u32,
    slices: usize,
) -> anyhow::Result<(PathBuf, String)> {
    let dir = cluster.dir.join(format!("study-{seed}"));
    let mut generate = cluster.client();
    generate.args(["study", "generate"]).arg(&dir).args([
        "--slices",
        &slices.to_string(),
        "--frames",
        "4",
        "--seed",
        &seed.to_string(),
    ]);
    output(&mut generate)?;
    Ok((dir, format!("2.25.7{seed:012}")))
}

/// Downloads a study, checks that each instance matches a file in `source_dir`, and returns the
/// number of instances.
fn download_and_verify(cluster: &Cluster, study: &str, source_dir: &Path) -> anyhow::Result<usize> {
    let out = cluster.dir.join("read");
    let result = output(
        cluster
            .client()
            .args(["study", "get", study, "--json", "--out"])
            .arg(&out),
    );
    let lines = match result {
        Ok(text) => text,
        Err(error) if format!("{error:#}").contains("PV-NOT-FOUND") => return Ok(0),
        Err(error) => return Err(error),
    };
    // DCMTK may re-encode the start of the file, so compare only the pixel data at its end.
    let tail = |path: &Path| fs::read(path).map(|bytes| bytes[bytes.len() - 100_000..].to_vec());
    let originals = fs::read_dir(source_dir)?
        .map(|entry| tail(&entry?.path()))
        .collect::<Result<Vec<_>, _>>()?;
    let mut count = 0;
    for row in lines.lines().map(serde_json::from_str::<serde_json::Value>) {
        if let Some(path) = row?["path"].as_str() {
            ensure!(
                originals.contains(&tail(Path::new(path))?),
                "{path} matches no instance that was sent"
            );
            count += 1;
        }
    }
    fs::remove_dir_all(out)?;
    Ok(count)
}

/// Sends a study repeatedly until all instances are accepted, as a modality does.
fn send_with_retries(gateway: &Gateway, dir: &Path) -> anyhow::Result<()> {
    let started_at = Instant::now();
    loop {
        let dir_text = dir.to_string_lossy();
        match output(&mut dcmtk("storescu", gateway, &["+sd", &dir_text])) {
            Ok(_) => return Ok(()),
            Err(error) => ensure!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "the study was never accepted: {error:#}"
            ),
        }
        thread::sleep(Duration::from_millis(500));
    }
}

#[test]
fn acknowledged_instances_survive_gateway_and_site_failure() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let port = reserve_port()?;
        let mut first_gateway = Gateway::start(&cluster.processes, "first", "", ALLOW_UNLISTED)?;
        let second_gateway = Gateway::start(
            &cluster.processes,
            "second",
            "",
            &destination_config("MOVESCU", port),
        )?;
        output(&mut dcmtk("echoscu", &second_gateway, &[]))?;

        let (dir, uid) = generate_study(&cluster.processes, 1, LONG_STUDY_SLICES)?;
        let dir_text = dir.to_string_lossy().into_owned();
        let log = cluster.processes.dir.join("storescu.log");
        let file = fs::File::create(&log)?;
        let mut sender = dcmtk("storescu", &first_gateway, &["+sd", &dir_text])
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()?;
        let count_acks = || {
            fs::read_to_string(&log).map(|log_text| {
                log_text
                    .matches("Received Store Response (Success)")
                    .count()
            })
        };
        let started_at = Instant::now();
        while count_acks()? < 10 {
            ensure!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "nothing was stored: {}",
                fs::read_to_string(&log)?
            );
            thread::sleep(Duration::from_millis(5));
        }
        first_gateway.kill()?;
        sender.wait()?;
        let acked_count = count_acks()?;
        let stored_count = download_and_verify(&cluster.processes, &uid, &dir)?;
        ensure!(
            (acked_count..LONG_STUDY_INSTANCES).contains(&stored_count),
            "{acked_count} images were acknowledged, {stored_count} are stored"
        );
        send_with_retries(&second_gateway, &dir)?;
        ensure!(
            download_and_verify(&cluster.processes, &uid, &dir)? == LONG_STUDY_INSTANCES,
            "the study is incomplete after the retry"
        );

        let (dir, uid) = generate_study(&cluster.processes, 2, LONG_STUDY_SLICES)?;
        let dir_text = dir.to_string_lossy().into_owned();
        let mut sender = dcmtk("storescu", &second_gateway, &["+sd", &dir_text])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        thread::sleep(Duration::from_millis(300));
        let (site, _) = cluster.processes.leader()?;
        cluster.processes.kill(|node| node.site == site)?;
        sender.wait()?;
        send_with_retries(&second_gateway, &dir)?;
        ensure!(
            download_and_verify(&cluster.processes, &uid, &dir)? == LONG_STUDY_INSTANCES,
            "the study is incomplete without site {site}"
        );
        retrieve_with_dcmtk(&second_gateway, &cluster.processes.dir, &uid, port)
    })
}

/// Finds a study with DCMTK, and retrieves it with both C-GET and C-MOVE.
fn retrieve_with_dcmtk(gateway: &Gateway, dir: &Path, uid: &str, port: u16) -> anyhow::Result<()> {
    let key = format!("StudyInstanceUID={uid}");
    let query = ["-S", "-k", "QueryRetrieveLevel=STUDY", "-k", &key];
    let mut find = dcmtk(
        "findscu",
        gateway,
        &[&query[..], &["-k", "PatientName"]].concat(),
    );
    let find_output = find.output()?;
    ensure_contains(
        &String::from_utf8_lossy(&[find_output.stdout, find_output.stderr].concat()),
        &["Phantom^Demo"],
    )?;
    let get_dir = dir.join("got");
    let move_dir = dir.join("moved");
    [&get_dir, &move_dir]
        .into_iter()
        .try_for_each(fs::create_dir)?;
    let dir = get_dir.to_string_lossy().into_owned();
    output(&mut dcmtk(
        "getscu",
        gateway,
        &[&query[..], &["-od", &dir]].concat(),
    ))?;
    let mut receiver = Command::new("storescp")
        .args(["-od"])
        .arg(&move_dir)
        .arg(port.to_string())
        .spawn()?;
    let started_at = Instant::now();
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        ensure!(
            started_at.elapsed() < WAIT_TIMEOUT,
            "storescp is not listening"
        );
        thread::sleep(Duration::from_millis(20));
    }
    let move_result = output(&mut dcmtk(
        "movescu",
        gateway,
        &[&query[..], &["-aem", "MOVESCU"]].concat(),
    ));
    receiver.kill()?;
    receiver.wait()?;
    move_result.context("C-MOVE")?;
    for dir in [get_dir, move_dir] {
        let count = fs::read_dir(&dir)?.count();
        ensure!(
            count == LONG_STUDY_INSTANCES,
            "{count} instances arrived in {}",
            dir.display()
        );
    }
    Ok(())
}

#[test]
fn patient_correction_is_immediate_and_reversible() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 1)?.run(|cluster| {
        let gateway = Gateway::start(&cluster.processes, "gateway", "", ALLOW_UNLISTED)?;
        let run = |arguments: &[&str]| output(cluster.processes.client().args(arguments));
        let (first_dir, first_uid) = generate_study(&cluster.processes, 1, 2)?;
        let (second_dir, second_uid) = generate_study(&cluster.processes, 2, 2)?;
        send_with_retries(&gateway, &first_dir)?;
        send_with_retries(&gateway, &second_dir)?;
        // Checks the patient name of the first study, both in a retrieved instance and in a search
        // result.
        let ensure_patient_name = |name: &str| {
            let key = format!("StudyInstanceUID={first_uid}");
            let out = tempfile::tempdir_in(&cluster.processes.dir)?;
            let query = ["-S", "-k", "QueryRetrieveLevel=STUDY", "-k", &key];
            output(dcmtk("getscu", &gateway, &query).arg("-od").arg(out.path()))?;
            let image = fs::read_dir(out.path())?
                .next()
                .context("an image")??
                .path();
            ensure_contains(
                &output(
                    Command::new("dcmdump")
                        .args(["+P", "PatientName"])
                        .arg(image),
                )?,
                &[name],
            )?;
            ensure_contains(&run(&["find", &key, "--json"])?, &[name])
        };
        run(&[
            "study",
            "correct",
            &first_uid,
            "PatientID=TEMP",
            "PatientName=Unknown^Man",
            "--reason",
            "emergency",
        ])?;
        run(&[
            "study",
            "correct",
            &second_uid,
            "PatientID=4711",
            "PatientName=Doe^John",
            "--reason",
            "typing error",
        ])?;
        ensure_patient_name("Unknown^Man")?;
        run(&["patient", "merge", "TEMP", "4711", "--yes"])?;
        ensure_patient_name("Doe^John")?;
        run(&["patient", "merge", "TEMP", "4711", "--undo", "--yes"])?;
        ensure_patient_name("Unknown^Man")?;
        let history = run(&[
            "study",
            "correct",
            &first_uid,
            "--revert-to",
            "0",
            "--reason",
            "it was right",
        ])?;
        ensure_contains(&history, &["emergency", "it was right"])?;
        ensure_contains(
            &output(
                cluster
                    .processes
                    .admin()
                    .args(["study", "history", &first_uid]),
            )?,
            &[
                "patient TEMP merged into 4711",
                "merge of patient TEMP into 4711 undone",
            ],
        )?;
        ensure_patient_name("Phantom^Demo")
    })
}

#[test]
fn orthanc_round_trips_study_with_storage_commitment() -> anyhow::Result<()> {
    TestCluster::start(TMP, 3, 2)?.run(|cluster| {
        let dicom_port = reserve_port()?;
        let http_port = reserve_port()?;
        let gateway = Gateway::start(
            &cluster.processes,
            "gateway",
            "",
            &destination_config("ORTHANC", dicom_port),
        )?;
        let (dir, uid) = generate_study(&cluster.processes, 1, 8)?;
        let mut script = Command::new(python()?);
        script
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/orthanc.py"))
            .arg(dir)
            .arg(uid);
        eprint!(
            "{}",
            output(
                script
                    .args([gateway.dicom_port, dicom_port, http_port].map(|port| port.to_string()))
            )?
        );
        Ok(())
    })
}
