//! Tests of the history file format.

use pacsvault_checker::{Call, CallResult, Error, History};

use crate::common::{HistoryBuilder, deleted, found, stored};

#[test]
fn history_round_trips() {
    let mut builder = HistoryBuilder::default();
    builder
        .put(1, (0, 1), "a", stored(1, "a"))
        .get(2, (2, 3), found(1, "a"))
        .delete(1, (4, 5), None, deleted(&[1]));
    builder
        .put(1, (6, 7), "b", CallResult::Rejected)
        .get_relaxed(1, (8, 9), CallResult::Missing);
    builder.add(
        3,
        10,
        None,
        Call::Delete { version: Some(4) },
        CallResult::Unknown,
    );
    let mut text = Vec::new();
    builder
        .0
        .write(&mut text)
        .expect("writing to memory succeeds");
    assert_eq!(
        text.iter().filter(|byte| **byte == b'\n').count(),
        builder.0.operations.len()
    );
    assert_eq!(
        History::read(text.as_slice()).expect("the history is valid"),
        builder.0
    );
}

#[test]
fn line_format_is_stable() {
    let text = r#"{"number":7,"session":2,"key":"main/1/2/3","call":{"put":{"write_id":"a1","content":"c0ffee","size_bytes":9}},"started":5,"ended":8,"answer":{"stored":{"version":3,"write_id":"a1","created":true}}}
{"number":8,"session":2,"key":"main/1/2/3","call":{"get":{"version":null,"linearizable":true}},"started":9,"answer":"unknown"}
"#;
    let history = History::read(text.as_bytes()).expect("both lines are valid operations");
    assert_eq!(history.operations[0].result, stored(3, "a1"));
    assert_eq!(history.operations[1].ended, None);
}

#[test]
fn end_record_replaces_only_its_start_record() {
    let start_record = r#"{"number":1,"session":2,"key":"k","call":{"delete":{"version":null}},"started":9,"answer":"unknown"}"#;
    let end_record = start_record
        .replace("\"unknown\"", "\"rejected\"")
        .replace("\"started\":9", "\"started\":9,\"ended\":12");
    let history = History::read(format!("{start_record}\n{end_record}\n").as_bytes())
        .expect("the two records form one valid operation");
    assert_eq!(
        (history.operations.len(), &history.operations[0].result),
        (1, &CallResult::Rejected)
    );
    let other_key = end_record.replace("\"k\"", "\"l\"");
    for text in [
        format!("{start_record}\n{other_key}"),
        format!("{start_record}\n{end_record}\n{end_record}"),
        format!("{end_record}\n{start_record}"),
    ] {
        let error = History::read(text.as_bytes()).expect_err("the operation number is duplicated");
        assert!(
            error.to_string().contains("two operations have number 1"),
            "{error}"
        );
    }
}

#[test]
fn error_identifies_invalid_line() {
    let valid_line = r#"{"number":1,"session":2,"key":"k","call":{"delete":{"version":null}},"started":9,"answer":"unknown"}"#;
    let invalid_cases = [
        ("{\"number\":", "line 3"),
        ("{}", "line 3"),
        (valid_line, "two operations have number 1"),
        (
            &valid_line
                .replace("\"number\":1", "\"number\":2")
                .replace("unknown", "missing"),
            "operation 2 has a result but no end time",
        ),
    ];
    for (line, expected) in invalid_cases {
        let text = format!("{valid_line}\n\n{line}\n");
        let error = History::read(text.as_bytes()).expect_err("the history is invalid");
        assert!(error.to_string().contains(expected), "{error}");
        assert!(matches!(error, Error::Parse { .. } | Error::Malformed(_)));
    }
}
