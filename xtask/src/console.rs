//! Browser tests for the console, the study browser and share links. Headless Chromium operates the
//! pages with mouse and keyboard events, against a small cluster that loses a site during the test.
//!
//! Chromium is controlled with the DevTools protocol over a pipe, so the tests need neither a
//! debugging port nor a WebDriver.
//!
//! # Invariants
//!
//! - A script error or a Content Security Policy violation on any page fails the test.
//! - Every wait polls for an observable condition. No step relies on a fixed delay.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use pacsvault_harness::{Cluster, Gateway};
use serde_json::{Value, json};

use crate::{build::Build, cluster_health, prerequisites, setup, tools};

/// The time limit for each wait. It must cover the time that the cluster needs to detect and report
/// a site outage.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The viewport widths, in pixels, that every page must fit: a phone and a desktop.
const VIEWPORT_WIDTHS: [u32; 2] = [390, 1180];
/// A shell script that moves standard input and output to file descriptors 3 and 4, where Chromium
/// expects the DevTools pipe, and redirects standard error to the file `$0`.
const PIPE_WRAPPER_SCRIPT: &str = r#"exec "$@" 3<&0 4>&1 0</dev/null 1>/dev/null 2>"$0""#;
const STUDY_UID: &str = "2.25.7000000000007";

#[derive(Args)]
pub struct Options {
    /// Regenerate the screenshots in docs/images
    #[arg(long)]
    pictures: bool,
}

/// Runs the browser tests.
pub fn run(options: &Options) -> anyhow::Result<()> {
    if !prerequisites::CHROMIUM.provide_or_skip("the browser tests")? {
        return Ok(());
    }
    setup::run()?;
    Build::Development.build_product()?;
    let dir = tools::target_dir().join("console");
    let mut cluster = Cluster::prepare(&Build::Development.bin_dir(), &dir, 3, 2)?;
    cluster.append_config("[console]\nallow_anonymous = true\n")?;
    cluster.start(|_| true)?;
    cluster_health::init_cluster(&cluster)?;
    let study = dir.join("study");
    tools::output(
        cluster
            .client()
            .args(["study", "generate"])
            .arg(&study)
            .args(["--slices", "60", "--frames", "64", "--seed", "7"]),
    )?;
    tools::output(cluster.client().args(["study", "put"]).arg(&study))?;
    tools::output(cluster.admin().args(["pack", "run"]))?;
    // Use the console of a node in site a, because the test later kills site b.
    let ops_address = cluster
        .nodes
        .iter()
        .find(|node| node.site == "a")
        .context("the cluster has no node in site a")?
        .ops
        .clone();
    let mut browser = Browser::start(&dir, &ops_address)?;
    let docs_image_dir = options.pictures.then(|| tools::root().join("docs/images"));
    let gateway = Gateway::start(&cluster, "gateway", "", "")?;
    test_console(&mut browser, &mut cluster, docs_image_dir.as_deref())?;
    test_study_browser(&mut browser, &cluster, &gateway, docs_image_dir.as_deref())?;
    browser.address = ops_address;
    test_stale_report(&mut browser, &mut cluster)?;
    browser.close()?;
    println!(
        "The console, study browser and share link tests passed without script errors or policy \
         violations."
    );
    Ok(())
}

/// Tests the pages of the console, before and after killing site b. The site is not restarted.
fn test_console(
    browser: &mut Browser,
    cluster: &mut Cluster,
    docs_image_dir: Option<&Path>,
) -> anyhow::Result<()> {
    browser.open("/")?;
    browser.wait_for_text("OK: all")?;
    browser.wait_for_text("All data survives the loss of a site: yes")?;
    browser.wait_for_text("6 of 6 nodes up")?;
    browser.wait_for_text("No backup has been reported")?;
    browser.wait_for_text("× the logical size")?;
    browser.wait_for_text("61 instances in")?;
    browser.click("#all-checks summary")?;
    browser.wait_for_text("site-redundancy")?;
    browser.check_layout("overview")?;

    browser.open("/#/topology")?;
    browser.wait_for_text("Certificate expires")?;
    browser.wait_for_elements(".topology .arc.good", 3)?;
    browser.check_layout("topology")?;

    // Navigate to the what-if page and select a site, using only the keyboard.
    browser.evaluate("document.querySelector('nav a[href=\"#/what-if\"]').focus()")?;
    browser.press_key("Enter")?;
    browser.wait_for_text("Nothing is selected")?;
    browser.evaluate("document.querySelector('.site button').focus()")?;
    browser.press_key(" ")?;
    browser.wait_for_text("All data remains readable")?;
    browser.check_layout("what-if")?;
    browser.save_docs_screenshot(docs_image_dir, "what-if", true)?;

    browser.open("/#/study")?;
    browser.wait_for_text("Enter the complete Study Instance UID")?;
    browser.evaluate("document.querySelector('input[name=study]').focus()")?;
    browser.call("Input.insertText", &json!({"text": STUDY_UID}))?;
    browser.press_key("Enter")?;
    browser.wait_for_text("objects meet their durability target")?;
    browser.click("tbody button")?;
    browser.wait_for_text("Download the signed receipt")?;
    browser.wait_for_text("The instances of a pack share its shards")?;
    browser.wait_for_elements("tr.opened", 1)?;
    ensure!(
        !browser.text()?.contains("PatientName"),
        "the page shows an attribute of a patient"
    );
    browser.check_layout("study")?;
    browser.save_docs_screenshot(docs_image_dir, "study", false)?;

    test_buckets_page(browser, cluster)?;

    browser.open("/")?;
    cluster.kill(|node| node.site == "b")?;
    browser.wait_for_text("Site b is down")?;
    browser.wait_for_elements("#health.bad", 1)?;
    browser.wait_for_elements("#check-nodes", 1)?;
    browser.evaluate("document.querySelector('#check-nodes summary').click()")?;
    browser.wait_for_text("docs/runbooks/")?;
    browser.check_layout("outage")?;
    browser.wait_for_text("4 of 6 nodes up")?;
    browser.save_docs_screenshot(docs_image_dir, "overview", false)?;
    browser.open("/#/topology")?;
    browser.wait_for_elements(".topology .arc:not(.good)", 2)?;
    browser.wait_for_text("Site b cannot store")?;
    browser.save_docs_screenshot(docs_image_dir, "topology", false)
}

/// Checks that the console withdraws its health report when its node stops responding. The node is
/// suspended, so the requests of the page hang instead of failing.
fn test_stale_report(browser: &mut Browser, cluster: &mut Cluster) -> anyhow::Result<()> {
    browser.open("/")?;
    browser.wait_for_text("All health checks")?;
    cluster.signal("STOP", |node| node.site == "a")?;
    browser.wait_for_text("UNKNOWN: there is no recent health report")
}

/// Tests the buckets page. Every reader sees the buckets, but access keys require a role that may
/// read the policy. Secrets are never shown.
fn test_buckets_page(browser: &mut Browser, cluster: &Cluster) -> anyhow::Result<()> {
    let create = [
        "access-key",
        "create",
        "pacs",
        "--bucket",
        "images",
        "--json",
    ];
    let created: Value = serde_json::from_str(&tools::output(cluster.admin().args(create))?)?;
    tools::output(
        cluster
            .client()
            .args(["object", "put", "--bucket", "images"])
            .arg(cluster.dir.join("client.toml")),
    )?;
    browser.open("/#/buckets")?;
    browser.wait_for_text("Only cluster operators and auditors")?;
    tools::output(cluster.admin().args([
        "access",
        "grant",
        "console/anonymous",
        "auditor",
        "--all-tenants",
    ]))?;
    browser.click("button.main")?;
    browser.wait_for_text(
        created["access_key_id"]
            .as_str()
            .context("the output has no access key ID")?,
    )?;
    browser.wait_for_text("Object Lock")?;
    browser.check_layout("buckets")
}

/// Searches for a patient in the gateway's study browser and steps through the images, while site b
/// is still down. Then tests a share link.
fn test_study_browser(
    browser: &mut Browser,
    cluster: &Cluster,
    gateway: &Gateway,
    docs_image_dir: Option<&Path>,
) -> anyhow::Result<()> {
    gateway
        .web_url
        .trim_start_matches("http://")
        .clone_into(&mut browser.address);
    browser.open("/")?;
    browser.wait_for_text("Phantom, Demo")?;
    browser.evaluate("document.querySelector('#words').focus()")?;
    browser.call("Input.insertText", &json!({"text": "nobody"}))?;
    browser.press_key("Enter")?;
    browser.wait_for_text("No studies found.")?;
    browser.evaluate("document.querySelector('#words').select()")?;
    browser.call("Input.insertText", &json!({"text": "phantom"}))?;
    browser.press_key("Enter")?;
    browser.wait_for_text("Phantom, Demo")?;
    // The page requests the placement only once, and the catalog counts the shards of site b until
    // `down_after` has passed.
    browser.wait_until(&format!(
        "fetch('/api/studies/{STUDY_UID}/placement').then(response => response.json()).\
         then(placement => placement.survives[''] === placement.images)"
    ))?;
    browser.click("#studies tr")?;
    // Repair waits for the site to return.
    browser.wait_for_text("Failures tolerated: none")?;
    browser.wait_for_text("31 / 60")?;
    browser.evaluate("document.querySelector('#viewer').focus()")?;
    browser.press_key("ArrowDown")?;
    browser.wait_for_text("32 / 60")?;
    let is_drawn_script = "new Set(document.querySelector('#canvas').getContext('2d').\
                           getImageData(0, 200, 200, 1).data).size > 2";
    let started_at = Instant::now();
    while browser.evaluate(is_drawn_script)? != true {
        ensure!(
            started_at.elapsed() < PAGE_TIMEOUT,
            "the rendered image is blank"
        );
        thread::sleep(Duration::from_millis(50));
    }
    browser.check_layout("browser")?;
    test_share_link(browser, cluster, gateway, docs_image_dir)
}

/// Opens a share link, enters its access code and downloads the study. Then revokes the link while
/// the page is open.
fn test_share_link(
    browser: &mut Browser,
    cluster: &Cluster,
    gateway: &Gateway,
    docs_image_dir: Option<&Path>,
) -> anyhow::Result<()> {
    let create = [
        "share",
        "create",
        STUDY_UID,
        "--recipient",
        "Dr. Weber",
        "--download",
        "--require-code",
        "--json",
        "--gateway",
        &gateway.web_url,
    ];
    let created: Value = serde_json::from_str(&tools::output(cluster.client().args(create))?)?;
    browser.open(
        created["link"]
            .as_str()
            .context("the output has no link")?
            .trim_start_matches(&gateway.web_url),
    )?;
    browser.wait_for_text("Enter the access code")?;
    browser.call("Input.insertText", &json!({"text": "1234"}))?;
    browser.press_key("Enter")?;
    browser.wait_for_text("The code was not accepted")?;
    browser.check_layout("share-code")?;
    browser.evaluate("document.querySelector('#code').select()")?;
    browser.call("Input.insertText", &json!({"text": created["code"]}))?;
    browser.press_key("Enter")?;
    browser.wait_for_text("Phantom, Demo")?;
    browser.wait_for_text("31 / 60")?;
    browser.click("#next")?;
    browser.wait_for_text("32 / 60")?;
    browser.wait_for_text(" W ")?;
    let download_dir = cluster.dir.join("downloads");
    browser.call(
        "Browser.setDownloadBehavior",
        &json!({"behavior": "allow", "downloadPath": download_dir}),
    )?;
    browser.click("#save")?;
    cluster.wait_until(PAGE_TIMEOUT, "the download", || {
        Ok(fs::read_dir(&download_dir)
            .into_iter()
            .flatten()
            .flatten()
            .any(|entry| entry.path().extension() == Some("zip".as_ref())))
    })?;
    browser.check_layout("share")?;
    docs_image_dir.map_or(Ok(()), |dir| {
        browser.save_screenshot(&dir.join("share.png"), VIEWPORT_WIDTHS[1], false)
    })?;
    tools::output(
        cluster
            .client()
            .args(["share", "revoke", "--study", STUDY_UID]),
    )?;
    browser.wait_for_text("This link is not valid")?;
    browser.check_layout("share-closed")
}

/// A headless Chromium process with one page. The process is killed on drop.
struct Browser {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    session_id: String,
    last_call_id: u64,
    /// The script errors and policy violations that Chromium has reported so far.
    page_errors: Vec<String>,
    /// The `host:port` of the server under test.
    address: String,
    log_path: PathBuf,
}

impl Browser {
    fn start(dir: &Path, address: &str) -> anyhow::Result<Self> {
        let log_path = dir.join("chromium.log");
        let is_runnable =
            |name: &&str| tools::output(tools::command(name).arg("--version")).is_ok();
        let program = ["chromium", "chromium-browser", "google-chrome"]
            .into_iter()
            .find(is_runnable);
        let program = program.context("Chromium is not installed")?;
        let mut command = tools::command("sh");
        command
            .args(["-c", PIPE_WRAPPER_SCRIPT])
            .arg(&log_path)
            .arg(program);
        command.args([
            "--headless=new",
            "--remote-debugging-pipe",
            "--disable-gpu",
            "--hide-scrollbars",
        ]);
        // Chromium cannot create its sandbox in a container. Disabling it is acceptable because
        // only local pages are loaded.
        command.args(["--no-sandbox", "--disable-dev-shm-usage", "--no-first-run"]);
        command.args([
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
        ]);
        command.arg(format!(
            "--user-data-dir={}",
            dir.join("chromium").display()
        ));
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = process
            .stdin
            .take()
            .context("standard input is not piped")?;
        let output = BufReader::new(
            process
                .stdout
                .take()
                .context("standard output is not piped")?,
        );
        let session_id = String::new();
        let address = address.to_owned();
        let mut browser = Self {
            process,
            input,
            output,
            session_id,
            last_call_id: 0,
            page_errors: Vec::new(),
            address,
            log_path,
        };
        let page = browser.call("Target.createTarget", &json!({"url": "about:blank"}))?;
        let attach = json!({"targetId": page["targetId"], "flatten": true});
        browser.session_id = browser.call("Target.attachToTarget", &attach)?["sessionId"]
            .as_str()
            .context("the response has no session ID")?
            .to_owned();
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, &json!({}))?;
        }
        Ok(browser)
    }

    /// Sends a DevTools command and returns its result. Records the page errors that are reported
    /// before the response arrives.
    fn call(&mut self, method: &str, parameters: &Value) -> anyhow::Result<Value> {
        self.last_call_id += 1;
        let mut message = json!({"id": self.last_call_id, "method": method, "params": parameters});
        if !self.session_id.is_empty() {
            message["sessionId"] = json!(self.session_id);
        }
        self.input.write_all(format!("{message}\0").as_bytes())?;
        loop {
            let mut response = Vec::new();
            self.output.read_until(0, &mut response)?;
            ensure!(
                response.pop().is_some(),
                "Chromium exited; see {}",
                self.log_path.display()
            );
            let mut response: Value = serde_json::from_slice(&response)?;
            if response["id"] == self.last_call_id {
                ensure!(
                    response["error"].is_null(),
                    "{method}: {}",
                    response["error"]
                );
                return Ok(response["result"].take());
            }
            let params = &response["params"];
            match response["method"].as_str() {
                Some("Runtime.exceptionThrown") => self
                    .page_errors
                    .push(params["exceptionDetails"].to_string()),
                // Ignore network errors, which are expected while a node is down.
                Some("Log.entryAdded")
                    if params["entry"]["level"] == "error"
                        && params["entry"]["source"] != "network" =>
                {
                    self.page_errors.push(params["entry"]["text"].to_string());
                }
                _ => {}
            }
        }
    }

    fn open(&mut self, path: &str) -> anyhow::Result<()> {
        let url = format!("http://{}{path}", self.address);
        self.call("Page.navigate", &json!({"url": url})).map(drop)
    }

    /// Evaluates a JavaScript expression on the page and returns its value.
    fn evaluate(&mut self, script: &str) -> anyhow::Result<Value> {
        let mut response = self.call(
            "Runtime.evaluate",
            &json!({"expression": script, "returnByValue": true, "awaitPromise": true}),
        )?;
        ensure!(
            response["exceptionDetails"].is_null(),
            "{script}: {}",
            response["exceptionDetails"]
        );
        Ok(response["result"]["value"].take())
    }

    fn text(&mut self) -> anyhow::Result<String> {
        Ok(self
            .evaluate("document.body?.innerText ?? ''")?
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }

    /// Waits until the text of the page contains `expected`.
    fn wait_for_text(&mut self, expected: &str) -> anyhow::Result<()> {
        self.wait_until(&format!(
            "document.body?.innerText.includes({})",
            json!(expected)
        ))
    }

    /// Waits until exactly `count` elements match `selector`.
    fn wait_for_elements(&mut self, selector: &str, count: usize) -> anyhow::Result<()> {
        self.wait_until(&format!(
            "document.querySelectorAll({}).length === {count}",
            json!(selector)
        ))
    }

    /// Waits until a JavaScript expression is true.
    fn wait_until(&mut self, condition: &str) -> anyhow::Result<()> {
        let started_at = Instant::now();
        // The evaluation fails if the page navigates at that moment.
        while !self.evaluate(condition).is_ok_and(|value| value == true) {
            if started_at.elapsed() > PAGE_TIMEOUT {
                bail!(
                    "timed out waiting for {condition}; the page shows:\n{}\n{}",
                    self.text()?,
                    self.page_errors.join("\n")
                );
            }
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn press_key(&mut self, key: &str) -> anyhow::Result<()> {
        let text = match key {
            "Enter" => "\r",
            key if key.len() == 1 => key,
            _ => "",
        };
        for kind in ["keyDown", "keyUp"] {
            let text = if kind == "keyDown" { text } else { "" };
            self.call(
                "Input.dispatchKeyEvent",
                &json!({"type": kind, "key": key, "text": text}),
            )?;
        }
        Ok(())
    }

    fn click(&mut self, selector: &str) -> anyhow::Result<()> {
        let center = self.evaluate(&format!(
            "(({{x, y, width, height}}) => [x + width / 2, y + height / \
             2])(document.querySelector({}).getBoundingClientRect())",
            json!(selector)
        ))?;
        for kind in ["mousePressed", "mouseReleased"] {
            let event = json!({"type": kind, "x": center[0], "y": center[1], "button": "left", "clickCount": 1});
            self.call("Input.dispatchMouseEvent", &event)?;
        }
        Ok(())
    }

    fn resize(&mut self, width: u32, height: u64) -> anyhow::Result<()> {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", &size)
            .map(drop)
    }

    fn set_theme(&mut self, dark: bool) -> anyhow::Result<()> {
        let value = if dark { "dark" } else { "light" };
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": value}]});
        self.call("Emulation.setEmulatedMedia", &media).map(drop)
    }

    /// Checks that the page does not overflow horizontally at any viewport width. Saves a
    /// screenshot for each width and theme in the test directory.
    fn check_layout(&mut self, name: &str) -> anyhow::Result<()> {
        for width in VIEWPORT_WIDTHS {
            self.resize(width, 900)?;
            let content_width = self
                .evaluate("document.documentElement.scrollWidth")?
                .as_u64()
                .context("the page width is not a number")?;
            ensure!(
                content_width <= u64::from(width),
                "{name} is {content_width} px wide on a screen of {width}"
            );
            for dark in [false, true] {
                let theme = if dark { "dark" } else { "light" };
                let file = self
                    .log_path
                    .with_file_name(format!("{name}-{width}-{theme}.png"));
                self.save_screenshot(&file, width, dark)?;
            }
        }
        self.set_theme(false)
    }

    /// Saves a desktop screenshot for the documentation, if `dir` is given.
    fn save_docs_screenshot(
        &mut self,
        dir: Option<&Path>,
        name: &str,
        dark: bool,
    ) -> anyhow::Result<()> {
        let Some(dir) = dir else { return Ok(()) };
        fs::create_dir_all(dir)?;
        self.save_screenshot(
            &dir.join(format!("console-{name}.png")),
            VIEWPORT_WIDTHS[1],
            dark,
        )
    }

    /// Saves a screenshot from the top of the page to the end of its main content, at most 1,000
    /// pixels high.
    fn save_screenshot(&mut self, file: &Path, width: u32, dark: bool) -> anyhow::Result<()> {
        self.set_theme(dark)?;
        self.resize(width, 900)?;
        let height = self.evaluate(
            "Math.min(document.querySelector('main').getBoundingClientRect().bottom + scrollY, \
             1000)",
        )?;
        self.resize(
            width,
            height
                .as_f64()
                .map_or(900, |height| format!("{height:.0}").parse().unwrap_or(900)),
        )?;
        let screenshot = self.call("Page.captureScreenshot", &json!({"format": "png"}))?;
        Ok(fs::write(
            file,
            BASE64_STANDARD.decode(
                screenshot["data"]
                    .as_str()
                    .context("the response has no screenshot data")?,
            )?,
        )?)
    }

    /// Closes the browser. Fails if any page reported an error.
    fn close(mut self) -> anyhow::Result<()> {
        ensure!(
            self.page_errors.is_empty(),
            "the browser reported errors:\n{}",
            self.page_errors.join("\n")
        );
        self.session_id.clear();
        self.call("Browser.close", &json!({})).map(drop)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
