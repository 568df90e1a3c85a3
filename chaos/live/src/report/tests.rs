//! Tests of the summary, the timeline and the output directory.

use std::fs;

use roxmltree::Document;

use super::{
    SUMMARY_NAME, Summary, TIMELINE_NAME, Timeline, read, regenerate, summary::verdict, write,
};
use crate::record::{Check, Counts, FaultRecord, Outage, Run, Sample, SiteOutage};

fn sample(second: u64) -> Sample {
    let counts = Counts {
        writes_acked: 40,
        reads_ok: 100,
        ..Counts::default()
    };
    Sample {
        at_ms: second * 1000,
        counts,
        write_p99_ms: Some(50.0),
        ..Sample::default()
    }
}

fn passed_run() -> Run {
    let site = |site: &str, gap_ms, isolated| SiteOutage {
        site: site.to_owned(),
        write_gap_ms: gap_ms,
        read_gap_ms: gap_ms,
        isolated,
    };
    let fault = FaultRecord {
        number: 1,
        kind: "partition".to_owned(),
        description: "isolate site b".to_owned(),
        started_ms: 3000,
        ended_ms: Some(12_000),
        ..FaultRecord::default()
    };
    let sites = vec![site("a", 2500, false), site("b", 9000, true)];
    Run {
        scenario: "site-outage".to_owned(),
        command: "pacsvault-chaos run site-outage --seed 7".to_owned(),
        samples: (1..=30).map(sample).collect(),
        faults: vec![fault],
        outages: vec![Outage {
            fault: 1,
            write_gap_ms: 2000,
            sites,
            ..Outage::default()
        }],
        checks: vec![Check {
            name: "the history is consistent".to_owned(),
            passed: true,
            detail: String::new(),
        }],
        passed: true,
        ..Run::default()
    }
}

#[test]
fn verdict_passes_only_if_run_and_all_checks_passed() {
    let mut run = passed_run();
    assert!(verdict(&run).starts_with("PASSED"));
    assert_eq!(
        verdict(&Run {
            passed: false,
            ..passed_run()
        }),
        "FAILED: the run did not complete"
    );
    run.checks[0].passed = false;
    assert_eq!(
        verdict(&run),
        "FAILED: 1 of 1 checks failed: the history is consistent"
    );
    run.checks.clear();
    assert_eq!(verdict(&run), "FAILED: no checks were run");
}

#[test]
fn verdict_names_the_interruption() {
    let run = Run {
        passed: false,
        interrupted: Some("interrupted by SIGTERM".to_owned()),
        ..passed_run()
    };
    assert!(verdict(&run).starts_with("FAILED: the run was interrupted by SIGTERM"));
}

#[test]
fn summary_lists_skipped_checks_and_unsupported_faults() {
    let run = Run {
        skipped_checks: vec!["no node panicked".to_owned()],
        unsupported_faults: vec!["fill disks".to_owned()],
        ..passed_run()
    };
    let text = Summary(&run).to_string();
    for expected in [
        run.command.as_str(),
        "skipped no node panicked",
        "Unsupported in this environment: fill disks",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn site_gap_ignores_isolated_sites() {
    let text = Summary(&passed_run()).to_string();
    assert!(
        text.contains("Write gap: 2000 ms (2500 ms in site a)"),
        "{text}"
    );
}

#[test]
fn timeline_is_valid_for_degenerate_records() {
    let out_of_order = Run {
        samples: [5, 3, 3, 6].map(sample).into(),
        ..Run::default()
    };
    for run in [Run::default(), out_of_order] {
        let svg = Timeline::new(&run).to_string();
        Document::parse(&svg).expect("well-formed XML");
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}

#[test]
fn timeline_escapes_text_from_the_record() {
    let hostile = "</text><script>alert(\"x\")</script>&\u{7}";
    let mut run = passed_run();
    run.scenario = hostile.to_owned();
    run.faults[0].kind = hostile.to_owned();
    run.faults[0].description = hostile.to_owned();
    let svg = Timeline::new(&run).to_string();
    let document = Document::parse(&svg).expect("well-formed XML");
    assert!(
        !document
            .descendants()
            .any(|node| node.has_tag_name("script"))
    );
}

#[test]
fn timeline_interrupts_a_line_at_missing_values() {
    let segments = |run: &Run| Timeline::new(run).to_string().matches("h0").count();
    let mut run = passed_run();
    let continuous = segments(&run);
    run.samples[10].write_p99_ms = None;
    assert_eq!(segments(&run), continuous + 1);
}

#[test]
fn record_round_trips() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    write(&passed_run(), dir.path())?;
    assert_eq!(read(dir.path())?, passed_run());
    Ok(())
}

#[test]
fn regenerate_restores_derived_files() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    write(&passed_run(), dir.path())?;
    let files = [SUMMARY_NAME, TIMELINE_NAME].map(|name| dir.path().join(name));
    files.iter().try_for_each(fs::remove_file)?;
    assert!(regenerate(&[dir.path().to_owned()])?);
    assert!(files.iter().all(|file| file.is_file()));
    Ok(())
}

#[test]
fn regenerate_passes_only_if_every_run_passed() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let dirs = [dir.path().to_owned()];
    assert!(regenerate(&dirs).is_err(), "there are no runs");
    write(&passed_run(), &dir.path().join("first"))?;
    assert!(regenerate(&dirs)?);
    write(
        &Run {
            passed: false,
            ..passed_run()
        },
        &dir.path().join("second"),
    )?;
    assert!(!regenerate(&dirs)?, "a run failed");
    fs::write(dir.path().join("second/run.json"), "{\"scenario\": 1")?;
    assert!(!regenerate(&dirs)?, "a record is unreadable");
    Ok(())
}
