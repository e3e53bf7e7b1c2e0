//! Arguments that direct a command to a specific object.

use tallykeep_client::Request;

/// Options that address a specific object by name or id. Without them, a route such as `/check` or `/log` chooses the
/// object.
#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    /// The binding, such as `tallykeep.usage`. The default is `RATE_LIMITER` for limiters and `AUDIT_LOGGER` for logs.
    #[arg(long, value_name = "BINDING", value_parser = parse_segment)]
    pub(super) binding: Option<String>,
    /// Use the object with this name, such as `wix:user-123` or `2024-01-15`.
    #[arg(
        long,
        value_name = "NAME",
        value_parser = parse_segment,
        requires = "binding",
        group = "which object"
    )]
    object: Option<String>,
    /// Use the object with this id (64 hexadecimal digits).
    #[arg(
        long,
        value_name = "ID",
        value_parser = parse_segment,
        requires = "binding",
        group = "which object"
    )]
    object_id: Option<String>,
}

/// Validates an argument that is used as a URL path segment.
pub(super) fn parse_segment(text: &str) -> Result<String, String> {
    match text {
        "" => Err("it must not be empty".into()),
        // URL parsers drop these segments, even if they are percent-encoded.
        "." | ".." => Err("an object with this name can only be addressed by its id".into()),
        _ => Ok(text.to_owned()),
    }
}

impl Target {
    /// Returns true if a single object is selected.
    pub(super) fn has_object(&self) -> bool {
        self.object.is_some() || self.object_id.is_some()
    }

    /// Routes a request to the selected object, or else to the selected binding, if any.
    pub(super) fn route(&self, request: Request) -> Request {
        let binding = self.binding.as_deref().unwrap_or_default();
        match (&self.object, &self.object_id) {
            (Some(name), _) => request.to_object(binding, name),
            (None, Some(id)) => request.to_object_id(binding, id),
            (None, None) => request.parameters([("binding", self.binding.clone())]),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        target: Target,
    }

    fn path(text: &str) -> Option<String> {
        let words = std::iter::once("command").chain(text.split_whitespace());
        let target = Command::try_parse_from(words).ok()?.target;
        Some(target.route(Request::get(["log", "batch"])).path().to_owned())
    }

    #[test]
    fn a_binding_is_selected_alone_or_with_one_object() {
        assert_eq!(path("").unwrap(), "/log/batch");
        assert_eq!(path("--binding B --object a/b").unwrap(), "/do/B/name/a%2Fb/log/batch");
        assert_eq!(path("--binding B --object-id 00ff").unwrap(), "/do/B/id/00ff/log/batch");
        assert_eq!(path("--binding B").unwrap(), "/log/batch?binding=B");
        for wrong in [
            "--object a",
            "--object-id 00",
            "--binding B --object a --object-id 00",
            "--binding B --object ..",
            "--binding . --object a",
            "--binding B --object=",
        ] {
            assert!(path(wrong).is_none(), "{wrong}");
        }
    }
}
