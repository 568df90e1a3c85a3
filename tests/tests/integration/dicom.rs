//! The gateway before programs that speak DICOM and know nothing of us: pynetdicom, dicomweb-client, DCMTK and Orthanc. And what its senders may rely
//! on when a gateway or a site dies while an image comes in.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use pacsvault_harness::{Cluster, Gateway, free_ports, output};
use pacsvault_testkit::{PATIENCE, TestCluster, python, refusal::says};

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const RIGHTS: &str = "default_allow = [\"store\", \"query\", \"retrieve\"]";

/// A port for the program that the gateway calls back.
fn own_port() -> anyhow::Result<u16> {
    Ok(free_ports(1)?[0])
}

fn peer(title: &str, port: u16) -> String {
    format!("[[peers]]\nae_title = \"{title}\"\naddress = \"127.0.0.1:{port}\"\n")
}

#[test]
fn all_services_hold_and_commitment_is_honest_without_a_site_and_after_a_kill() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::running(TMP, 3, 2)?.run(|bed| {
        let (own, secure) = (own_port()?, own_port()?);
        let certificate = "cert = \"../pki/node-a1.pem\"\nkey = \"../pki/node-a1.key\"";
        let more = format!(
            "[web.tls]\n{certificate}\n[dicom.tls]\n{certificate}\nclient_ca = \
             \"../pki/ca.pem\"\n{}[[peers]]\nae_title = \"SECURE\"\nrequire_tls = true\n",
            peer("PEER", own)
        );
        let mut gateway =
            Gateway::start(&bed.cluster, "gateway", &format!("{RIGHTS}\nlisten_tls = \"127.0.0.1:{secure}\""), &more)?;
        let places =
            [gateway.dicom.to_string(), secure.to_string(), gateway.web.replace("http", "https"), own.to_string()];
        let (script, pki) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/services.py"), bed.cluster.pki());
        let judge = |part: &str| output(Command::new(python).arg(&script).arg(part).args(&places).arg(&pki));
        // One peer is added while it runs.
        let lenient = "[[peers]]\nae_title = \"LENIENT\"\nstorage_commitment = \"allow-degraded\"\n";
        fs::write(&gateway.config, fs::read_to_string(&gateway.config)? + lenient)?;
        gateway.signal("HUP")?;
        judge("all_is_well")?;
        bed.cluster.kill(|node| node.site == "c")?;
        judge("a_site_is_away")?;
        gateway.kill()?;
        gateway.run()?;
        judge("the_gateway_was_killed")?;
        gateway.signal("TERM")?;
        ensure!(gateway.ended(PATIENCE)?.success(), "it did not end in order");
        Ok(())
    })
}

#[test]
fn every_sample_comes_back_identical_by_every_way() -> anyhow::Result<()> {
    let python = &python()?;
    TestCluster::running(TMP, 3, 2)?.run(|bed| {
        let port = own_port()?;
        let gateway = Gateway::start(&bed.cluster, "gateway", RIGHTS, &peer("PEER", port))?;
        let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools");
        let mut judge = Command::new(python);
        judge.arg(tools.join("dicom.py")).args([&gateway.dicom.to_string(), &gateway.web, &port.to_string()]);
        eprint!("{}", output(&mut judge)?);
        // A stranger's nonsense costs nobody else anything.
        let mut hostile = Command::new(python);
        hostile.arg(tools.join("hostile.py")).arg(gateway.dicom.to_string());
        eprint!("{}", output(&mut hostile)?);
        // Among the samples is one that is cut off.
        says(&gateway.probe("/metrics")?.1, &["pacsvault_gateway_malformed_instances_total{"])?;
        let megabytes = gateway.resident_bytes() >> 20;
        ensure!(megabytes < 512, "the gateway has taken {megabytes} MiB");
        Ok(())
    })
}

fn dcmtk(program: &str, gateway: &Gateway, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.env("TCP_NODELAY", "1").args(["-v", "-aec", "PACSVAULT", "127.0.0.1", &gateway.dicom.to_string()]);
    command.args(arguments);
    command
}

fn study(cluster: &Cluster, seed: u32) -> anyhow::Result<(PathBuf, String)> {
    let dir = cluster.dir.join(format!("study-{seed}"));
    let mut sample = cluster.client();
    sample.args(["study", "generate"]).arg(&dir).args([
        "--slices",
        "60",
        "--frames",
        "20",
        "--seed",
        &seed.to_string(),
    ]);
    output(&mut sample)?;
    Ok((dir, format!("2.25.7{seed:012}")))
}

/// How many images are listed, all of which can be read; whether they are those of `sent`.
fn read_back(cluster: &Cluster, study: &str, sent: &Path) -> anyhow::Result<usize> {
    let out = cluster.dir.join("read");
    let read = output(cluster.client().args(["study", "get", study, "--json", "--out"]).arg(&out));
    let lines = match read {
        Ok(text) => text,
        Err(error) if format!("{error:#}").contains("PV-NOT-FOUND") => return Ok(0),
        Err(error) => return Err(error),
    };
    // DCMTK may write what stands before the data set in another way; the pixels are its end.
    let tail = |path: &Path| fs::read(path).map(|bytes| bytes[bytes.len() - 100_000..].to_vec());
    let originals = fs::read_dir(sent)?.map(|entry| tail(&entry?.path())).collect::<Result<Vec<_>, _>>()?;
    let mut count = 0;
    for row in lines.lines().map(serde_json::from_str::<serde_json::Value>) {
        if let Some(path) = row?["path"].as_str() {
            ensure!(originals.contains(&tail(Path::new(path))?), "{path} is none of the images that were sent");
            count += 1;
        }
    }
    fs::remove_dir_all(out)?;
    Ok(count)
}

/// Sends a study again and again until all of it was taken, as a modality does.
fn sent(gateway: &Gateway, dir: &Path) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let text = dir.to_string_lossy();
        match output(&mut dcmtk("storescu", gateway, &["+sd", &text])) {
            Ok(_) => return Ok(()),
            Err(error) => ensure!(began.elapsed() < PATIENCE, "never taken: {error:#}"),
        }
        thread::sleep(Duration::from_millis(500));
    }
}

#[test]
fn what_was_acknowledged_outlives_a_killed_gateway_and_a_killed_site() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 2)?.run(|bed| {
        let port = own_port()?;
        let mut first = Gateway::start(&bed.cluster, "first", RIGHTS, "")?;
        let second = Gateway::start(&bed.cluster, "second", RIGHTS, &peer("MOVESCU", port))?;
        output(&mut dcmtk("echoscu", &second, &[]))?;

        let (dir, uid) = study(&bed.cluster, 1)?;
        let text = dir.to_string_lossy().into_owned();
        let log = bed.cluster.dir.join("storescu.log");
        let file = fs::File::create(&log)?;
        let mut sender = dcmtk("storescu", &first, &["+sd", &text]).stdout(file.try_clone()?).stderr(file).spawn()?;
        let acknowledged =
            || fs::read_to_string(&log).map(|text| text.matches("Received Store Response (Success)").count());
        let began = Instant::now();
        while acknowledged()? < 10 {
            ensure!(began.elapsed() < PATIENCE, "nothing was stored: {}", fs::read_to_string(&log)?);
            thread::sleep(Duration::from_millis(5));
        }
        first.kill()?;
        sender.wait()?;
        let (told, found) = (acknowledged()?, read_back(&bed.cluster, &uid, &dir)?);
        ensure!((told..61).contains(&found), "{told} images were acknowledged, {found} are there");
        sent(&second, &dir)?;
        ensure!(read_back(&bed.cluster, &uid, &dir)? == 61, "the study is not whole after the second try");

        let (dir, uid) = study(&bed.cluster, 2)?;
        let text = dir.to_string_lossy().into_owned();
        let mut sender =
            dcmtk("storescu", &second, &["+sd", &text]).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        thread::sleep(Duration::from_millis(300));
        let (site, _) = bed.cluster.leader()?;
        bed.cluster.kill(|node| node.site == site)?;
        sender.wait()?;
        sent(&second, &dir)?;
        ensure!(read_back(&bed.cluster, &uid, &dir)? == 61, "the study is not whole without site {site}");
        by_others(&second, &bed.cluster.dir, &uid, port)
    })
}

/// A study is found and fetched with DCMTK, both ways.
fn by_others(gateway: &Gateway, dir: &Path, uid: &str, port: u16) -> anyhow::Result<()> {
    let key = format!("StudyInstanceUID={uid}");
    let wanted = ["-S", "-k", "QueryRetrieveLevel=STUDY", "-k", &key];
    let mut find = dcmtk("findscu", gateway, &[&wanted[..], &["-k", "PatientName"]].concat());
    let found = find.output()?;
    says(&String::from_utf8_lossy(&[found.stdout, found.stderr].concat()), &["Phantom^Demo"])?;
    let (got, moved) = (dir.join("got"), dir.join("moved"));
    [&got, &moved].into_iter().try_for_each(fs::create_dir)?;
    let place = got.to_string_lossy().into_owned();
    output(&mut dcmtk("getscu", gateway, &[&wanted[..], &["-od", &place]].concat()))?;
    let mut receiver = Command::new("storescp").args(["-od"]).arg(&moved).arg(port.to_string()).spawn()?;
    let began = Instant::now();
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        ensure!(began.elapsed() < PATIENCE, "storescp does not listen");
        thread::sleep(Duration::from_millis(20));
    }
    let sent = output(&mut dcmtk("movescu", gateway, &[&wanted[..], &["-aem", "MOVESCU"]].concat()));
    receiver.kill()?;
    receiver.wait()?;
    sent.context("C-MOVE")?;
    for place in [got, moved] {
        let count = fs::read_dir(&place)?.count();
        ensure!(count == 61, "{count} images came to {}", place.display());
    }
    Ok(())
}

#[test]
fn a_corrected_patient_counts_at_once_and_can_be_taken_back() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 2)?.run(|bed| {
        let gateway = Gateway::start(&bed.cluster, "gateway", RIGHTS, "")?;
        let run = |arguments: &[&str]| output(bed.cluster.client().args(arguments));
        let ((first_dir, first), (second_dir, second)) = (study(&bed.cluster, 1)?, study(&bed.cluster, 2)?);
        sent(&gateway, &first_dir)?;
        sent(&gateway, &second_dir)?;
        // Of the first study, as a search tells it and as an image goes out.
        let is_of = |name: &str| {
            let (key, out) = (format!("StudyInstanceUID={first}"), tempfile::tempdir_in(&bed.cluster.dir)?);
            let wanted = ["-S", "-k", "QueryRetrieveLevel=STUDY", "-k", &key];
            output(dcmtk("getscu", &gateway, &wanted).arg("-od").arg(out.path()))?;
            let image = fs::read_dir(out.path())?.next().context("an image")??.path();
            says(&output(Command::new("dcmdump").args(["+P", "PatientName"]).arg(image))?, &[name])?;
            says(&run(&["find", &key, "--json"])?, &[name])
        };
        run(&["study", "correct", &first, "PatientID=TEMP", "PatientName=Unknown^Man", "--reason", "emergency"])?;
        run(&["study", "correct", &second, "PatientID=4711", "PatientName=Doe^John", "--reason", "typing error"])?;
        is_of("Unknown^Man")?;
        run(&["patient", "merge", "TEMP", "4711"])?;
        is_of("Doe^John")?;
        run(&["patient", "merge", "TEMP", "4711", "--undo"])?;
        is_of("Unknown^Man")?;
        let history = run(&["study", "correct", &first, "--revert-to", "0", "--reason", "it was right"])?;
        says(&history, &["emergency", "patient TEMP merged into 4711", "undo: ", "it was right"])?;
        is_of("Phantom^Demo")
    })
}

#[test]
fn orthanc_forwards_a_study_has_it_committed_and_reads_it_back() -> anyhow::Result<()> {
    TestCluster::running(TMP, 3, 2)?.run(|bed| {
        let (dicom, http) = (own_port()?, own_port()?);
        let gateway = Gateway::start(&bed.cluster, "gateway", "", &peer("ORTHANC", dicom))?;
        let (dir, uid) = study(&bed.cluster, 1)?;
        let mut judge = Command::new(python()?);
        judge.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/orthanc.py")).arg(dir).arg(uid);
        eprint!("{}", output(judge.args([gateway.dicom, dicom, http].map(|port| port.to_string())))?);
        Ok(())
    })
}
