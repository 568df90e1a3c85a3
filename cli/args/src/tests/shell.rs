//! Finds the invocations of `pacsvault` in a shell script.
//!
//! The parser understands quoting, comments, line continuations, pipes, lists and redirections. It
//! does not expand variables or globs.

/// Words after which the next word is the name of a program.
const COMMAND_PREFIXES: [&str; 12] = [
    "--", "!", "do", "else", "env", "exec", "if", "sudo", "then", "time", "until", "while",
];

pub struct Invocation {
    /// The zero-based line on which the command starts.
    pub line: usize,
    /// The program name and its arguments, without quotes.
    pub words: Vec<String>,
}

pub fn invocations(script: &str) -> Vec<Invocation> {
    let mut found = Vec::new();
    let mut lines = script.lines().enumerate();
    while let Some((line, text)) = lines.next() {
        let mut text = text.to_owned();
        while text.ends_with('\\') {
            text.pop();
            text.extend(lines.next().map(|(_, next)| next));
        }
        for mut words in simple_commands(&text) {
            if let Some(start) = (0..words.len()).find(|&index| is_program(&words, index)) {
                found.push(Invocation {
                    line,
                    words: words.split_off(start),
                });
            }
        }
    }
    found
}

/// Distinguishes the program from other uses of its name, as in `kubectl -n pacsvault get pods`.
fn is_program(words: &[String], index: usize) -> bool {
    let is_assignment = |word: &String| word.contains('=') && !word.starts_with('-');
    if words[..index].iter().all(is_assignment) {
        return words[index].rsplit('/').next() == Some("pacsvault")
            && !is_assignment(&words[index]);
    }
    words[index] == "pacsvault" && COMMAND_PREFIXES.contains(&words[index - 1].as_str())
}

/// Splits a line at control operators and redirections, and each part into words.
fn simple_commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\'' | '"' => word
                .get_or_insert_default()
                .extend(characters.by_ref().take_while(|&next| next != character)),
            '\\' => word.get_or_insert_default().extend(characters.next()),
            '#' if word.is_none() => break,
            '|' | '&' | ';' | '(' | ')' | '<' | '>' => {
                let is_descriptor = |word: &String| character == '>' && word == "2";
                words.extend(word.take().filter(|word| !is_descriptor(word)));
                commands.push(std::mem::take(&mut words));
                if matches!(character, '<' | '>') {
                    // The operator occupies the first word, so that the file name is not taken for
                    // a program.
                    words.push(character.to_string());
                }
            }
            ' ' | '\t' => words.extend(word.take()),
            other => word.get_or_insert_default().push(other),
        }
    }
    words.extend(word);
    commands.push(words);
    commands
}

#[test]
fn invocations_are_found_in_shell_syntax() {
    let script = "\
# pacsvault in a comment
A=1 pacsvault find 'a b' x=\"c d\" \\
  --count 2>&1 | wc -l && /usr/bin/pacsvault ls > out  # done
kubectl -n pacsvault exec pod -- pacsvault status";
    let found: Vec<_> = invocations(script)
        .into_iter()
        .map(|invocation| (invocation.line, invocation.words.join(",")))
        .collect();
    let expected = [
        (1, "pacsvault,find,a b,x=c d,--count"),
        (1, "/usr/bin/pacsvault,ls"),
        (3, "pacsvault,status"),
    ];
    assert_eq!(
        found,
        expected.map(|(line, words)| (line, words.to_owned()))
    );
}
