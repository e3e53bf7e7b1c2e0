//! Formats the commands that messages suggest, so that they can be pasted into a POSIX shell.
//!
//! A type, a name or a path in such a command may have been chosen by an application's user.

use crate::terminal::sanitize;

/// Quotes `text` as a single shell word, if necessary. The result cannot control a terminal, and has no backtick, with
/// which messages end a command.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:,=".contains(&byte);
    // zsh expands a word that begins with `=`.
    if !text.is_empty() && !text.starts_with('=') && text.bytes().all(is_plain) {
        text.to_owned()
    } else if sanitize(text) == text && !text.contains('`') {
        format!("'{}'", text.replace('\'', r"'\''"))
    } else {
        let escapes: Vec<_> = text.bytes().map(|byte| format!(r"\{byte:03o}")).collect();
        format!(r#""$(printf '{}')""#, escapes.concat())
    }
}

/// Formats `tallykeep COMMAND --NAME VALUE... ARGUMENT...`, and quotes the values and the arguments.
pub fn format_command(command: &str, options: &[(&str, &str)], arguments: &[&str]) -> String {
    let mut words = vec![format!("tallykeep {command}")];
    // The program would take a word that begins with a hyphen for an option.
    for (name, value) in options {
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        words.push(format!("--{name}{separator}{}", shell_quote(value)));
    }
    if arguments.iter().any(|argument| argument.starts_with('-')) {
        words.push("--".to_owned());
    }
    words.extend(arguments.iter().map(|argument| shell_quote(argument)));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_that_need_it_are_quoted() {
        for (text, quoted) in [
            ("tokens=0/month,metered", "tokens=0/month,metered"),
            ("", "''"),
            ("=ls", "'=ls'"),
            ("[::1]:7001", "'[::1]:7001'"),
            ("it's", r"'it'\''s'"),
            ("`", r#""$(printf '\140')""#),
            ("\u{9b}", r#""$(printf '\302\233')""#),
        ] {
            assert_eq!(shell_quote(text), quoted);
        }
    }

    #[test]
    fn leading_hyphens_do_not_become_options() {
        assert_eq!(
            format_command("terms list", &[("binding", "-b"), ("ca", "a b")], &["--yes"]),
            "tallykeep terms list --binding=-b --ca 'a b' -- --yes"
        );
    }
}
