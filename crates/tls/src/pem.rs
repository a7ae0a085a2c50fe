//! Finds the PEM blocks of a file by the rules of Go's `encoding/pem`: any label is allowed, text
//! between blocks is ignored, and a damaged block is skipped instead of failing the file.

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// One block of a PEM file, from its `BEGIN` line to its `END` line.
pub struct Block {
    /// The type on the `BEGIN` line, such as `CERTIFICATE`.
    pub label: String,
    /// The content, decoded from base64.
    pub der: Vec<u8>,
    /// Whether the content is protected by a passphrase, in the PKCS#8 or legacy OpenSSL format.
    pub is_encrypted: bool,
}

/// The blocks of a PEM file, and the defects found in it.
pub struct Pem {
    /// The intact blocks, in file order.
    pub blocks: Vec<Block>,
    /// The labels of blocks that were skipped because they are truncated or not base64.
    pub damaged: Vec<String>,
    /// Whether a BEGIN marker was ignored because it does not start its line.
    pub(crate) has_misplaced_marker: bool,
}

impl Pem {
    /// Parses a PEM file. Damaged blocks are skipped and recorded, so parsing never fails.
    pub fn parse(bytes: &[u8]) -> Pem {
        let mut pem = Pem { blocks: Vec::new(), damaged: Vec::new(), has_misplaced_marker: false };
        let text = String::from_utf8_lossy(bytes);
        let mut open: Option<(&str, Vec<&str>)> = None;
        for line in text.lines().map(|line| line.trim_end_matches([' ', '\t', '\r'])) {
            let marker = |start| line.strip_prefix(start)?.strip_suffix("-----");
            if let Some(label) = marker("-----BEGIN ") {
                let unfinished = open.replace((label, Vec::new()));
                pem.damaged.extend(unfinished.map(|(label, _)| label.to_string()));
            } else if line.starts_with("-----END ") {
                let Some((label, lines)) = open.take() else { continue };
                match decode(label, &lines).filter(|_| marker("-----END ") == Some(label)) {
                    Some(block) => pem.blocks.push(block),
                    None => pem.damaged.push(label.to_string()),
                }
            } else if let Some((_, lines)) = &mut open {
                lines.push(line);
            } else if line.contains("-----BEGIN ") {
                pem.has_misplaced_marker = true;
            }
        }
        pem.damaged.extend(open.map(|(label, _)| label.to_string()));
        pem
    }

    /// Builds the error for a file that lacks a `wanted` block, describing what it contains
    /// instead.
    pub fn missing(&self, wanted: &str) -> String {
        let mut labels: Vec<&str> = self.blocks.iter().map(|block| block.label.as_str()).collect();
        labels.dedup();
        let found = if let Some(label) = self.damaged.first() {
            format!("the PEM block {label:?} is truncated or is not valid base64")
        } else if self.has_misplaced_marker {
            "a BEGIN marker is not alone on its line (check for indentation, a byte order mark \
             or lost line breaks)"
                .to_string()
        } else if labels.is_empty() {
            "the file contains no PEM data".to_string()
        } else {
            format!("the file contains only the PEM blocks {labels:?}")
        };
        format!("no {wanted} found: {found}")
    }
}

fn decode(label: &str, lines: &[&str]) -> Option<Block> {
    let (headers, body) = lines.split_at(lines.iter().take_while(|it| it.contains(':')).count());
    let mut body = body.concat();
    body.retain(|c| !matches!(c, ' ' | '\t' | '\r'));
    Some(Block {
        label: label.to_string(),
        der: BASE64.decode(body).ok()?,
        is_encrypted: label.starts_with("ENCRYPTED ")
            || headers.iter().any(|header| header.starts_with("DEK-Info")),
    })
}
