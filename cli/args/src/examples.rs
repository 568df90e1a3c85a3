//! Formats the examples in the help text.

/// Formats pairs of a comment and a shell snippet as the examples of a command.
pub(crate) fn examples(examples: &[(&str, &str)]) -> String {
    let format = |(comment, snippet): &(&str, &str)| {
        format!("  # {comment}\n  {}", snippet.replace('\n', "\n  "))
    };
    let blocks: Vec<String> = examples.iter().map(format).collect();
    format!("Examples:\n{}", blocks.join("\n\n"))
}
