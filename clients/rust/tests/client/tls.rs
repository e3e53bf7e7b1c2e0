//! `https` endpoints.

use tallykeep_client::{Check, Client, ErrorKind, Limit};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::nodes::Cluster;

const LIMIT: Limit = Limit::new(5, 3_600_000);

#[tokio::test]
async fn a_node_with_tls_is_asked_if_its_ca_is_trusted_and_is_no_outage_if_not() {
    let cluster = Cluster::start(1).await;
    let client = Client::from_url(&cluster.url).unwrap();
    assert_eq!(client.check(Check::new("a", None).limits(LIMIT)).await.unwrap().remaining, 4);

    client.set_token("wrong").unwrap();
    let error = client.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    assert_eq!((error.status(), error.is_outage()), (Some(401), false), "{error}");

    let distrustful = Client::new(cluster.connection().endpoints).unwrap();
    let error = distrustful.check(Check::new("a", None).limits(LIMIT)).await.unwrap_err();
    assert_eq!((error.kind(), error.is_outage()), (ErrorKind::Protocol, false), "{error}");

    let in_the_clear = cluster.connection().endpoints[0].replace("https:", "http:");
    let error = Client::new([in_the_clear])
        .unwrap()
        .check(Check::new("a", None).limits(LIMIT))
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.is_outage()), (Some("not_tls"), false), "{error}");
}

#[tokio::test]
async fn a_server_without_tls_at_an_https_endpoint_is_no_outage() {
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
