//! Adds the groups of commands and the examples to the help of the command line.

use clap::Command;

/// The headings of `tallykeep --help`, and the commands under each of them.
pub const GROUPS: [(&str, &[&str]); 7] = [
    ("Set up and run nodes", &["dev", "init", "join", "serve", "config", "certs"]),
    ("Limit requests", &["check", "policy", "plans", "terms", "reserve", "reservation", "reset"]),
    ("Bill usage and sell credits", &["usage", "grants", "charge", "refund"]),
    (
        "Keep an audit log",
        &["log", "query", "count", "export", "import", "verify", "legal-hold", "redact"],
    ),
    (
        "Operate a cluster",
        &["status", "members", "tokens", "settings", "clock", "objects", "tail", "bench"],
    ),
    ("Back up and recover", &["backup", "restore", "recover", "salvage"]),
    ("Set up your shell", &["completions", "man"]),
];

/// One example per line. A command's help shows the lines that run it or one of its subcommands.
const EXAMPLES: &str = include_str!("examples.txt");

/// Groups the commands in the help of `program`, and adds examples to the help of each command.
pub fn extend(program: Command) -> Command {
    // clap has only one heading for subcommands. A template replaces its list without hiding the commands from manual
    // pages and completions.
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut lines = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    for (heading, names) in GROUPS {
        lines.push(format!("\n{header}{heading}:{header:#}"));
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().unwrap_or_default();
            lines.push(format!("  {literal}{:13}{literal:#}{about}", command.get_name()));
        }
    }
    lines
        .push("\nRun `tallykeep help COMMAND` to see a command's options and examples.".to_owned());
    lines.push(format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}"));
    program
        .help_template(lines.join("\n"))
        .mut_subcommands(|child| add_examples(child, "tallykeep"))
}

fn add_examples(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let prefix = format!("{path} ");
    let examples: Vec<_> =
        EXAMPLES.lines().filter(|line| *line == path || line.starts_with(&prefix)).collect();
    let header = *command.get_styles().get_header();
    command
        .after_help(format!("{header}Examples:{header:#}\n  {}", examples.join("\n  ")))
        .mut_subcommands(|child| add_examples(child, &path))
}
