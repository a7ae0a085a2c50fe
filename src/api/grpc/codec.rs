//! One codec for every unary call: what arrives stays bytes, what leaves is any message.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Each call has two buffers of this size to begin with, and most need no more.
const BUFFER_BYTES: usize = 1 << 10;
/// tonic's: what is gathered before it is sent.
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

/// Keys and values go on sharing `bytes`. What is no such message is `INTERNAL`, as gRPC has it.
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
