//! Arranges `--help`: commands in groups, flags in sections, and examples.
//!
//! The flags of one subject come from several structs, so their sections are listed in [`topics`].

mod topics;

use std::fmt::Write as _;

use clap::{Arg, Command};

use self::topics::{FIRST_STEPS, GROUPS, TOPICS, Topic};

/// Changes only how a command line is explained, not how it is parsed.
pub(crate) fn arrange(mut root: Command) -> Command {
    for topic in TOPICS {
        root = with_topic(root, topic.command, topic);
    }

    let header = *root.get_styles().get_header();
    let mut template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {header}Start here:{header:#}\n{}",
        examples(FIRST_STEPS)
    );
    for (heading, names) in GROUPS {
        let _ = write!(template, "\n{header}{heading}:{header:#}\n{}", commands(&root, names));
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");

    root.help_template(template)
}

fn commands(root: &Command, names: &str) -> String {
    let literal = root.get_styles().get_literal();

    let mut lines = String::new();
    for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
        let about = command.get_about().cloned().unwrap_or_default();
        let _ = writeln!(lines, "  {literal}{:<12}{literal:#}{about}", command.get_name());
    }
    lines
}

fn examples(all: &[(&str, &str)]) -> String {
    let mut lines = String::new();
    for (purpose, line) in all {
        let _ = writeln!(lines, "  # {purpose}\n  meshctl {line}");
    }
    lines
}

fn with_topic(mut command: Command, path: &[&str], topic: &Topic) -> Command {
    if let [name, below @ ..] = path {
        return command.mut_subcommand(name, |child| with_topic(child, below, topic));
    }

    // clap orders sections by their first flag, and `mut_arg` moves a flag to the end.
    let mut position = 0;
    for (heading, stems) in topic.sections {
        for stem in stems.split(' ') {
            let flags = command.get_arguments().filter(|flag| is_unplaced_with(flag, stem));
            let ids = Vec::from_iter(flags.map(|flag| flag.get_id().clone()));

            for id in ids {
                position += 1;
                command =
                    command.mut_arg(id, |it| it.help_heading(*heading).display_order(position));
            }
        }
    }

    let header = *command.get_styles().get_header();
    command.after_help(format!("{header}Examples:{header:#}\n{}", examples(topic.examples)))
}

/// The stem `dns` stands for `--dns`, `--dns-add` and so on.
fn is_unplaced_with(flag: &Arg, stem: &str) -> bool {
    let ending = flag.get_long().and_then(|long| long.strip_prefix(stem));
    let has_stem = ending.is_some_and(|ending| ending.is_empty() || ending.starts_with('-'));

    has_stem && flag.get_help_heading().is_none()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let help = crate::parse(&["meshctl".into(), "--help".into()]).unwrap_err().to_string();
        assert!(help.contains("Start here:"), "{help}");

        for command in crate::Cli::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let row = format!("\n  {} ", command.get_name());
            assert_eq!(help.matches(&row).count(), 1, "{row} in {help}");
        }
    }

    #[test]
    fn each_example_is_accepted() {
        let all = TOPICS.iter().flat_map(|topic| topic.examples).chain(FIRST_STEPS);

        for (_, line) in all {
            let words = ["meshctl"].into_iter().chain(line.split(' ')).map(str::to_owned);
            let parsed = crate::parse_only(&Vec::from_iter(words));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn a_long_help_has_sections_and_examples() {
        let mut pending = Vec::from_iter(arrange(crate::Cli::command()).get_subcommands().cloned());

        while let Some(mut command) = pending.pop() {
            pending.extend(command.get_subcommands().cloned());
            let shown = command.get_arguments().filter(|it| !it.is_hide_set());
            let unplaced = shown.filter(|it| it.get_help_heading().is_none()).count();

            let help = command.render_long_help().to_string();
            assert!(unplaced <= 20, "{help}");
            assert!(help.lines().count() <= 60 || help.contains("Examples:"), "{help}");
        }
    }
}
