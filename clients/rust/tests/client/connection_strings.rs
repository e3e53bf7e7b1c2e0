//! Tests that connection strings are parsed from the text in which they are printed.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use tallykeep_client::ConnectionString;

/// A name or an address, with an optional port and path.
const HOST: &str = r"([a-z][a-z0-9.-]{0,20}|10\.0\.0\.[0-9]|\[fd00::[0-9a-f]{1,4}\])(:[1-9][0-9]{0,3})?(/[a-z]{1,5})?";
const TOKEN: &str = "tk_(operator|[0-9a-f]{16})_[0-9a-f]{64}";
const BASE64: &str = "([A-Za-z0-9+/]{4}){1,60}([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?";

fn format_pem(certificates: &[String], width: usize, newline: &str) -> String {
    let mut lines = Vec::new();
    for base64 in certificates {
        lines.push("-----BEGIN CERTIFICATE-----");
        lines.extend(base64.as_bytes().chunks(width).map(|line| str::from_utf8(line).unwrap()));
        lines.push("-----END CERTIFICATE-----");
    }
    lines.join(newline) + newline
}

proptest! {
    #![proptest_config(crate::seeded::config())]

    #[test]
    fn connection_string_round_trips(
        scheme in "https?",
        hosts in vec(HOST, 1..5),
        token in option::of(TOKEN),
        certificates in option::of(vec(BASE64, 1..4)),
        slash in "/?",
        newline in "\r?\n",
    ) {
        let certificates = certificates.filter(|_| scheme == "https");
        let build = |slash: &str, width: usize, newline: &str| ConnectionString {
            endpoints: hosts.iter().map(|host| format!("{scheme}://{host}{slash}")).collect(),
            token: token.clone(),
            ca_pem: certificates.as_ref().map(|all| format_pem(all, width, newline)),
        };
        let text = build(&slash, 64, &newline).to_string();
        let parsed: ConnectionString = format!("{text}{newline}").parse().unwrap();
        prop_assert!(parsed == build("", usize::MAX, "\n"), "{text}");
        prop_assert_eq!(parsed.to_string(), text);
    }
}
