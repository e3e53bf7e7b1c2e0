//! Tests connections to `https` endpoints.

use tallykeep_client::{Check, Client, ErrorKind, Limit};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::nodes::Cluster;

const LIMIT: Limit = Limit::new(5, 3_600_000);

#[tokio::test]
async fn tls_or_token_misconfiguration_returns_an_error_instead_of_counting_as_an_outage() {
    let cluster = Cluster::start(1).await;
    let client = Client::from_url(&cluster.url).unwrap();
    assert_eq!(client.check(Check::new("a", None).limits(LIMIT)).await.unwrap().remaining, 4);

    client.set_token("wrong").unwrap();
    let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    assert_eq!((error.status(), error.is_outage()), (Some(401), false), "{error}");

    let client_without_ca = Client::new(cluster.connection().endpoints).unwrap();
    let error = client_without_ca.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    assert_eq!((error.kind(), error.is_outage()), (ErrorKind::Protocol, false), "{error}");

    let plaintext_endpoint = cluster.connection().endpoints[0].replace("https:", "http:");
    let error = Client::new([plaintext_endpoint])
        .unwrap()
        .check(Check::new("a", None).limits(LIMIT))
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.is_outage()), (Some("not_tls"), false), "{error}");
}

#[tokio::test]
async fn plaintext_server_at_an_https_endpoint_causes_a_protocol_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        }
    });
    let error = Client::new([endpoint])
        .unwrap()
        .check(Check::new("a", None).limits(LIMIT))
        .await
        .unwrap_err();
    assert_eq!((error.kind(), error.is_outage()), (ErrorKind::Protocol, false), "{error}");
}
