//! The side of a member process that answers the requests of a `Service`.

use quorate_engine::StoreError;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

/// Answers one line on each connection, one connection after the other.
pub async fn answer_lines(
    address: &str,
    mut answer: impl AsyncFnMut(&str) -> Result<String, StoreError>,
) -> Result<(), StoreError> {
    let listener = tokio::net::TcpListener::bind(address).await?;
    loop {
        let (reader, mut writer) = listener.accept().await?.0.into_split();
        let line = BufReader::new(reader).lines().next_line().await?.unwrap_or_default();

        let reply = answer(&line).await.unwrap_or_else(|error| format!("error: {error}"));
        writer.write_all((reply + "\n").as_bytes()).await?;
    }
}
