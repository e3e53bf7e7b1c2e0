//! `tallykeep objects`: lists objects, and shows their contents, the state of a limiter, and the limiters with the most
//! denials.
//!
//! All commands are read-only, so a request fails over from node to node until one responds.

use std::process::ExitCode;

use tallykeep_api_types as api;
use tallykeep_api_types::{
    Activity, Binding, Bindings, Limiter, ObjectDetails, Objects, Row, TopLimiter,
};
use tallykeep_client::{Client, Request, Response};
use tallykeep_primitives::bounds::{OBJECTS_LIMIT_MAX, TOP_LIMIT_DEFAULT, TOP_LIMIT_MAX};

use crate::bounds::COMMAND_CELL_COLUMNS;
use crate::nodes::Nodes;
use crate::pages::Pages;
use crate::target::parse_segment;
use crate::terminal::{
    self, Table, format_fields, format_optional, format_table, sanitize, shell_quote, to_json,
    truncate,
};
use crate::{Error, errln, time};

/// Arguments of `tallykeep objects`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// Print the node's response as JSON, with one line for each page.
    #[arg(long, global = true)]
    json: bool,
    /// The nodes to query.
    #[command(flatten)]
    nodes: Nodes,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// List the bindings, with the number and the size of their objects.
    Bindings,
    /// List objects, in the order of their ids.
    List {
        /// The binding to list. By default, up to `--max` objects of each binding are listed.
        #[arg(long, value_name = "BINDING")]
        binding: Option<String>,
        /// Only list objects whose names begin with this text.
        #[arg(long = "name-prefix", value_name = "TEXT")]
        prefix: Option<String>,
        #[command(flatten)]
        pages: Pages,
    },
    /// Show the contents of an object.
    ///
    /// They are shown as keys and values, as a Durable Object would store them.
    Get {
        #[command(flatten)]
        object: Object,
        #[command(flatten)]
        pages: Pages,
    },
    /// Show the count, limit and window of a limiter, without counting a request.
    Limiter {
        #[command(flatten)]
        object: Object,
        /// The identifier. By default, the part of the limiter's name `type:identifier` after the type.
        #[arg(long)]
        identifier: Option<String>,
        /// The type whose policy applies. By default, the part of the limiter's name `type:identifier` before the
        /// identifier.
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
    },
    /// List the limiters that denied the most requests in the last few minutes.
    ///
    /// The counts cover the last five to ten minutes, in the whole cluster. Requests that a soft limit would have
    /// denied are counted in separate rows, which are marked `(would deny)`.
    Top {
        /// Only list limiters of this binding.
        #[arg(long, value_name = "BINDING")]
        binding: Option<String>,
        /// Maximum number of limiters to list.
        #[arg(
            long = "max",
            value_name = "N",
            default_value_t = TOP_LIMIT_DEFAULT as u64,
            value_parser = clap::value_parser!(u64).range(1..=TOP_LIMIT_MAX as u64)
        )]
        limit: u64,
    },
}

/// Selects an object by its binding and its name or id.
#[derive(Clone, Debug, clap::Args)]
struct Object {
    /// The object's name, such as `wix:user-123` or `2024-01-15`.
    #[arg(value_parser = parse_segment, required_unless_present = "id", conflicts_with = "id")]
    name: Option<String>,
    /// The object's id (64 hexadecimal digits), instead of its name.
    #[arg(long = "object-id", value_name = "ID", value_parser = parse_segment)]
    id: Option<String>,
    /// The object's binding.
    #[arg(long, value_name = "BINDING", value_parser = parse_segment)]
    binding: String,
}

/// Sends the request and prints the response.
///
/// # Errors
/// If the cluster rejects the request, for example for an unknown object, or no node responds in time.
pub async fn run(args: Args) -> Result<ExitCode, Error> {
    let client = match args.command {
        Command::Top { .. } => {
            args.nodes.endpoints.connect_to_each_node(args.nodes.timeout).await?
        }
        _ => args.nodes.client()?,
    };
    let context = Context { client, as_json: args.json };
    match args.command {
        Command::Bindings => {
            let response = context.client.call(&Request::get(["admin", "bindings"])).await?;
            let bindings: Bindings = response.json()?;
            terminal::print_response(&response, args.json, || format_bindings(bindings.bindings))?;
        }
        Command::List { binding: Some(binding), prefix, pages } => {
            context.print_objects(&binding, prefix.as_deref(), pages).await?;
        }
        Command::List { binding: None, prefix, pages } => {
            if pages.cursor.is_some() {
                return Err(Error::Rejected("--cursor requires --binding".to_owned()));
            }
            let response = context.client.call(&Request::get(["admin", "bindings"])).await?;
            for Binding { name, .. } in response.json::<Bindings>()?.bindings {
                if !args.json {
                    terminal::print(format!("{}:\n", sanitize(&name)).as_bytes())?;
                }
                context.print_objects(&name, prefix.as_deref(), pages.clone()).await?;
            }
        }
        Command::Get { object, pages } => {
            let mut is_first = true;
            context
                .print_pages(&Request::get(object.path_segments("objects")), pages, |response| {
                    let ObjectDetails { object, storage, cursor } = response.json()?;
                    let head = if is_first { format_header(&object) } else { String::new() };
                    is_first = false;
                    Ok((head + &format_storage(&storage), storage.len(), cursor))
                })
                .await?;
        }
        Command::Limiter { object, identifier, kind } => {
            let get = Request::get(object.path_segments("limiters"))
                .parameters([("identifier", identifier), ("type", kind)]);
            let response = context.client.call(&get).await?;
            let limiter: Limiter = response.json()?;
            terminal::print_response(&response, args.json, || format_limiter(limiter))?;
        }
        Command::Top { binding, limit } => context.print_top_limiters(binding, limit).await?,
    }
    Ok(ExitCode::SUCCESS)
}

impl Object {
    /// Returns the segments of the object's admin API path. `resource` is `objects` or `limiters`.
    fn path_segments<'a>(&'a self, resource: &'a str) -> [&'a str; 5] {
        let (by, which) = match (&self.name, &self.id) {
            (Some(name), _) => ("name", name),
            (None, Some(id)) => ("id", id),
            (None, None) => unreachable!("clap asks for one of them"),
        };
        ["admin", resource, &self.binding, by, which]
    }
}

/// The client, and the format of the output.
struct Context {
    client: Client,
    as_json: bool,
}

impl Context {
    /// Prints the objects of a binding whose names begin with `prefix`.
    async fn print_objects(
        &self,
        binding: &str,
        prefix: Option<&str>,
        pages: Pages,
    ) -> Result<(), Error> {
        let list = Request::get(["admin", "objects"])
            .parameter("binding", binding)
            .parameters([("prefix", prefix.map(str::to_owned))]);
        let mut table = Table::new(&["NAME", "ID", "KEYS", "BYTES", "USED", "ALARM"]);
        self.print_pages(&list, pages, |response| {
            let Objects { objects, cursor } = response.json()?;
            Ok((table.format_rows(objects.iter().map(format_object_row)), objects.len(), cursor))
        })
        .await
    }

    /// Fetches pages and prints them. `format_page` returns the text of a page, its number of items, and the cursor of
    /// the next page.
    async fn print_pages(
        &self,
        list: &Request,
        pages: Pages,
        mut format_page: impl FnMut(&Response) -> Result<(String, usize, Option<String>), Error>,
    ) -> Result<(), Error> {
        let mut left = if pages.all { u64::MAX } else { pages.max };
        let mut cursor = pages.cursor;
        loop {
            let page = list.clone().parameter("limit", left.min(OBJECTS_LIMIT_MAX as u64));
            let response = self.client.call(&page.parameters([("cursor", cursor)])).await?;
            let (text, count, next) = format_page(&response)?;
            left = left.saturating_sub(count as u64);
            if !terminal::print_response(&response, self.as_json, || text)? {
                return Ok(());
            }
            let Some(next) = next else { return Ok(()) };
            if left == 0 {
                if !self.as_json {
                    errln!("there may be more: continue with --cursor {}", shell_quote(&next));
                }
                return Ok(());
            }
            cursor = Some(next);
        }
    }

    /// Prints the limiters with the most denials in the whole cluster.
    async fn print_top_limiters(&self, binding: Option<String>, limit: u64) -> Result<(), Error> {
        let request = Request::get(["admin", "activity"])
            .parameter("limit", limit)
            .parameters([("binding", binding)]);
        let Activity { missing_nodes, since_time, limiters, .. } =
            self.client.call(&request).await?.json()?;
        for node in missing_nodes {
            errln!("tallykeep: node {node} did not respond, so its denials are missing");
        }
        let text = match self.as_json {
            true => {
                to_json(&serde_json::json!({"sinceTime": since_time, "limiters": limiters})) + "\n"
            }
            false => format_top_limiters(since_time, &limiters),
        };
        terminal::print(text.as_bytes())?;
        Ok(())
    }
}

fn format_bindings(bindings: Vec<Binding>) -> String {
    let rows = bindings.into_iter().map(|binding| {
        [
            binding.name,
            binding.class,
            binding.objects.to_string(),
            binding.bytes.to_string(),
            format_optional(binding.objects_max),
            format_optional(binding.object_max_bytes),
        ]
    });
    format_table(["BINDING", "CLASS", "OBJECTS", "BYTES", "OBJECTS MAX", "OBJECT BYTES MAX"], rows)
}

fn format_object_row(object: &api::Object) -> [String; 6] {
    [
        truncate(object.name.as_deref().unwrap_or("-"), COMMAND_CELL_COLUMNS),
        object.id.clone(),
        object.keys.to_string(),
        object.bytes.to_string(),
        format_quota_use(object),
        format_optional(object.alarm_time.map(time::format_millis)),
    ]
}

/// Formats the percentage of its storage quota that an object uses. Rounds down, so that only a full quota shows 100 %.
fn format_quota_use(object: &api::Object) -> String {
    let bytes = u128::from(object.bytes).saturating_mul(100);
    let percent = object.max_bytes.and_then(|max| bytes.checked_div(max.into()));
    format_optional(percent.map(|percent| format!("{percent}%")))
}

fn format_header(object: &api::Object) -> String {
    let [name, id, keys, bytes, used, alarm] = format_object_row(object);
    let names = ["name", "id", "class", "keys", "bytes", "used", "alarm"];
    let values = [name, id, object.class.clone(), keys, bytes, used, alarm];
    format_fields(names.into_iter().zip(values)) + "\n"
}

fn format_storage(storage: &[Row]) -> String {
    let width = 2 * COMMAND_CELL_COLUMNS;
    format_fields(storage.iter().map(|Row { key, value }| (key, truncate(value.get(), width))))
}

fn format_limiter(Limiter { identifier, r#type, limits, .. }: Limiter) -> String {
    let fields = [("identifier", format_optional(identifier)), ("type", format_optional(r#type))];
    // A check that specifies its own limits ignores the policy, and may be denied although the policy has capacity
    // left.
    let heading = ["LIMIT", "COUNT", "OF POLICY", "REMAINING", "ALL AVAILABLE"];
    let rows = limits.into_iter().map(|limit| {
        [
            limit.rule,
            limit.count.to_string(),
            format_optional(limit.limit),
            format_optional(limit.remaining),
            format_optional(limit.reset_time.map(time::format_millis)),
        ]
    });
    format_fields(fields) + &format_table(heading, rows)
}

fn format_top_limiters(since_ms: u64, limiters: &[TopLimiter]) -> String {
    let rows = limiters.iter().map(|one| {
        let denials = match one.denied == one.denied_min {
            true => one.denied.to_string(),
            false => format!("{}-{}", one.denied_min, one.denied),
        };
        [
            if one.would_deny { format!("{denials} (would deny)") } else { denials },
            one.binding.clone(),
            truncate(one.name.as_deref().unwrap_or(&one.id), COMMAND_CELL_COLUMNS),
            truncate(&one.identifier, COMMAND_CELL_COLUMNS),
        ]
    });
    let table = format_table(["DENIALS", "BINDING", "NAME", "IDENTIFIER"], rows);
    format!("since {}\n{table}", time::format_millis(since_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied(id: &str, identifier: &str, denied: u64, denied_min: u64) -> TopLimiter {
        let binding = "B".to_owned();
        let id = id.to_owned();
        let identifier = identifier.to_owned();
        TopLimiter { binding, name: None, id, identifier, denied, denied_min, would_deny: false }
    }

    #[test]
    fn the_ranking_of_most_denied_limiters_sums_the_denials_of_all_nodes() {
        let first = [denied("a", "u", 5, 4), denied("b", "u", 6, 6)];
        let second = [denied("a", "u", 3, 3), denied("a", "v", 1, 1)];
        let limiters = TopLimiter::merge([first, second].concat(), 2);
        let counts: Vec<_> =
            limiters.iter().map(|one| (&*one.id, one.denied, one.denied_min)).collect();
        assert_eq!(counts, [("a", 8, 7), ("b", 6, 6)]);
        assert_eq!(
            format_top_limiters(0, &limiters),
            "since 1970-01-01T00:00:00.000Z\nDENIALS  BINDING  NAME  IDENTIFIER\n\
             7-8      B        a     u\n6        B        b     u\n"
        );
    }

    #[test]
    fn the_ranking_of_most_denied_limiters_shows_soft_limit_violations_in_separate_rows() {
        let soft = TopLimiter { would_deny: true, ..denied("a", "u", 2, 2) };
        let top = [soft, denied("a", "u", 1, 1)];
        assert_eq!(
            format_top_limiters(0, &TopLimiter::merge([top.clone(), top].concat(), 9)),
            "since 1970-01-01T00:00:00.000Z\nDENIALS         BINDING  NAME  IDENTIFIER\n\
             4 (would deny)  B        a     u\n2               B        a     u\n"
        );
    }

    #[test]
    fn showing_an_object_prints_its_metadata_and_its_stored_keys_and_values() {
        let shown = r#"{"binding":"B","class":"RateLimiter","name":"w\u001b","id":"ab","keys":1,
            "bytes":65,"alarmTime":null,"maxBytes":100,"storage":[{"key":"ratelimit:w","value":{"count":1}}],
            "cursor":null}"#;
        let ObjectDetails { object, storage, cursor } = serde_json::from_str(shown).unwrap();
        assert_eq!(cursor, None);
        assert_eq!(
            format_header(&object),
            "name   w\\u{1b}\nid     ab\nclass  RateLimiter\nkeys   1\nbytes  65\nused   65%\nalarm  -\n\n"
        );
        assert_eq!(format_storage(&storage), "ratelimit:w  {\"count\":1}\n");
    }
}
