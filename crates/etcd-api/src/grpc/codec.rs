//! A single codec for all unary calls. It leaves incoming messages as bytes, and encodes any
//! outgoing message through a trait object.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size of each of a call's two buffers. Most calls need no more.
const BUFFER_BYTES: usize = 1 << 10;
/// Bytes that tonic accumulates before sending them. This is tonic's default.
const YIELD_BYTES: usize = 32 << 10;

pub type Outgoing = Box<dyn AnyMessage>;

pub trait AnyMessage: Send + Sync {
    fn length(&self) -> usize;
    fn write(&self, out: &mut BytesMut);
}

impl<M: Message> AnyMessage for M {
    fn length(&self) -> usize {
        self.encoded_len()
    }
    fn write(&self, out: &mut BytesMut) {
        self.encode_raw(out);
    }
}

/// Decodes a message whose keys and values share the buffer `bytes`. A malformed message is an
/// `INTERNAL` error, as gRPC specifies.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(malformed)
}

fn malformed(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

pub struct AnyCodec;

impl Codec for AnyCodec {
    type Encode = Outgoing;
    type Decode = Bytes;
    type Encoder = AnyCodec;
    type Decoder = AnyCodec;

    fn encoder(&mut self) -> AnyCodec {
        AnyCodec
    }
    fn decoder(&mut self) -> AnyCodec {
        AnyCodec
    }
}

impl Encoder for AnyCodec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, message: Outgoing, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let mut bytes = BytesMut::with_capacity(message.length());
        message.write(&mut bytes);
        out.put_slice(&bytes);
        Ok(())
    }
    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}

impl Decoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
    }
}
