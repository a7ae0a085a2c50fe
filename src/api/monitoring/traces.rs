//! Distributed tracing of RPCs, exported to a collector with OTLP over gRPC. Each sampled RPC gets
//! one span, with the same name and attributes as in etcd.
//!
//! Requests never wait for the collector. A span is dropped if the queue is full, and a batch is
//! dropped if its export fails. The number of dropped spans is logged in a later warning.
//!
//! Only the protobuf types of `opentelemetry-proto` are used. The OpenTelemetry SDK's tracer and
//! exporter are not, because this server must get its clocks, random numbers and tasks from `Io`.

use crate::api::rpc_table::Rpc;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{
    ResourceSpans, ScopeSpans, Span, Status as SpanStatus,
};
use quorate_engine::io::{Io, Mono, TaskKind, until};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::codegen::http::HeaderMap;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

/// Maximum number of spans queued for the exporter.
const QUEUE_SPANS_MAX: usize = 2_048;
/// Maximum number of spans in one export request.
const BATCH_SPANS_MAX: usize = 512;
/// How long the exporter waits for a batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// OpenTelemetry's default. It concerns only the collector, and no request waits for an export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const MILLION: u64 = 1_000_000;

/// The values of the `--distributed-tracing-*` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceOptions {
    /// `host:port` of the collector.
    pub address: String,
    pub service_name: String,
    pub instance_id: String,
    /// Sampling rate, per million, of RPCs that carry no trace context. An RPC with a sampled
    /// parent is always traced.
    pub per_million: u64,
}

/// Creates spans for sampled RPCs. Cloning only increments reference counts.
#[derive(Clone)]
pub struct Tracer {
    io: Io,
    per_million: u64,
    queue: mpsc::Sender<Span>,
    dropped: Arc<AtomicU64>,
}

/// The span of a sampled RPC that is still in flight.
pub struct Open {
    tracer: Tracer,
    span: Span,
    began: Mono,
}

impl Tracer {
    /// Creates a tracer and starts its exporter task. The task ends when the last clone of the
    /// tracer is dropped.
    pub fn start(options: TraceOptions, io: &Io) -> Result<Tracer, String> {
        let address = &options.address;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| format!("--distributed-tracing-address={address}: {error}"))?;
        let (queue, spans) = mpsc::channel(QUEUE_SPANS_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let tracer = Tracer {
            io: io.clone(),
            per_million: options.per_million,
            queue,
            dropped: dropped.clone(),
        };
        let exporter = Exporter { io: io.clone(), options, spans, dropped };
        // DNS lookups and connections happen on the exporter's task.
        io.tasks.spawn("traces", TaskKind::Shared, Box::pin(exporter.run(endpoint)));
        Ok(tracer)
    }

    pub fn begin(&self, rpc: &Rpc, headers: &HeaderMap) -> Option<Open> {
        let entropy = &self.io.entropy;
        let parent = headers.get("traceparent").and_then(|value| parent(value.to_str().ok()?));
        let (trace_id, parent_span_id) = match parent {
            Some(parent) if parent.is_sampled => (parent.trace_id, parent.span_id),
            Some(_) => return None,
            None if entropy.u64() % MILLION < self.per_million => {
                ([entropy.u64().to_be_bytes(), entropy.u64().to_be_bytes()].concat(), Vec::new())
            }
            None => return None,
        };
        let attributes = vec![
            text_attribute("rpc.system", "grpc"),
            text_attribute("rpc.service", rpc.service()),
            text_attribute("rpc.method", rpc.method()),
        ];
        let span = Span {
            trace_id,
            span_id: entropy.u64().to_be_bytes().to_vec(),
            parent_span_id,
            name: rpc.path.trim_start_matches('/').to_string(),
            kind: SpanKind::Server.into(),
            start_time_unix_nano: self.io.clock.wall_ms().saturating_mul(1_000_000),
            attributes,
            ..Span::default()
        };
        Some(Open { tracer: self.clone(), span, began: self.io.clock.now() })
    }
}

impl Open {
    pub fn end(mut self, code: Code) {
        let took = self.tracer.io.clock.now() - self.began;
        self.span.end_time_unix_nano =
            self.span.start_time_unix_nano.saturating_add(took.as_nanos() as u64);
        self.span.attributes.push(attribute("rpc.grpc.status_code", Value::IntValue(code as i64)));
        // Only codes that indicate a server fault mark the span as an error.
        let is_fault = matches!(
            code,
            Code::Unknown
                | Code::DeadlineExceeded
                | Code::Unimplemented
                | Code::Internal
                | Code::Unavailable
                | Code::DataLoss
        );
        if is_fault {
            self.span.status =
                Some(SpanStatus { message: String::new(), code: StatusCode::Error.into() });
        }
        if self.tracer.queue.try_send(self.span).is_err() {
            self.tracer.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

struct Parent {
    trace_id: Vec<u8>,
    span_id: Vec<u8>,
    is_sampled: bool,
}

/// Parses a W3C `traceparent` header: `00-<trace ID, 32 hex digits>-<span ID, 16>-<flags, 2>`.
fn parent(text: &str) -> Option<Parent> {
    let mut parts = text.split('-');
    let mut hex = |length: usize| -> Option<Vec<u8>> {
        let part = parts.next().filter(|part| part.len() == length && part.is_ascii())?;
        (0..length).step_by(2).map(|at| u8::from_str_radix(&part[at..at + 2], 16).ok()).collect()
    };
    let _version = hex(2)?;
    let (trace_id, span_id, flags) = (hex(32)?, hex(16)?, hex(2)?);
    let is_valid = trace_id.iter().any(|byte| *byte != 0) && span_id.iter().any(|byte| *byte != 0);
    is_valid.then(|| Parent { trace_id, span_id, is_sampled: flags[0] & 1 == 1 })
}

/// The task that batches spans and sends them to the collector.
struct Exporter {
    io: Io,
    options: TraceOptions,
    spans: mpsc::Receiver<Span>,
    dropped: Arc<AtomicU64>,
}

impl Exporter {
    async fn run(mut self, endpoint: Endpoint) {
        let mut channel = endpoint.connect_lazy();
        let clock = self.io.clock.clone();
        let mut batch = Vec::new();
        while self.spans.recv_many(&mut batch, BATCH_SPANS_MAX).await > 0 {
            let end = clock.now() + BATCH_DELAY;
            while batch.len() < BATCH_SPANS_MAX {
                let capacity = BATCH_SPANS_MAX - batch.len();
                match until(&*clock, end, self.spans.recv_many(&mut batch, capacity)).await {
                    Some(1..) => {}
                    Some(0) | None => break,
                }
            }
            let count = batch.len() as u64;
            let request = self.request(std::mem::take(&mut batch));
            let sent =
                until(&*clock, clock.now() + EXPORT_TIMEOUT, send(channel.clone(), request)).await;
            let error = match sent {
                Some(Ok(())) => continue,
                Some(Err(status)) => status.to_string(),
                None => "the request timed out".to_string(),
            };
            // The channel's task is gone if its name lookup could not start a thread.
            channel = endpoint.connect_lazy();
            let lost = self.dropped.swap(0, Ordering::Relaxed) + count;
            let address = &self.options.address;
            tracing::warn!(address, lost, error, "failed to export spans to the trace collector");
        }
    }

    fn request(&self, spans: Vec<Span>) -> ExportTraceServiceRequest {
        let mut attributes = vec![text_attribute("service.name", &self.options.service_name)];
        if !self.options.instance_id.is_empty() {
            attributes.push(text_attribute("service.instance.id", &self.options.instance_id));
        }
        let scope =
            Some(InstrumentationScope { name: "quorate".to_string(), ..Default::default() });
        let scope_spans = vec![ScopeSpans { scope, spans, ..Default::default() }];
        let resource = Some(Resource { attributes, ..Default::default() });
        ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans { resource, scope_spans, ..Default::default() }],
        }
    }
}

async fn send(channel: Channel, request: ExportTraceServiceRequest) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel);
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    let codec =
        tonic_prost::ProstCodec::<ExportTraceServiceRequest, ExportTraceServiceResponse>::default();
    client.unary(Request::new(request), PathAndQuery::from_static(path), codec).await?;
    Ok(())
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_string(),
        value: Some(AnyValue { value: Some(value) }),
        ..Default::default()
    }
}

fn text_attribute(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_traceparent_header_decides_sampling() {
        let trace = "0af7651916cd43dd8448eb211c80319c";
        let read = |text: &str| parent(text).map(|parent| parent.is_sampled);
        assert_eq!(read(&format!("00-{trace}-b7ad6b7169203331-01")), Some(true));
        assert_eq!(read(&format!("00-{trace}-b7ad6b7169203331-00")), Some(false));
        let found = parent(&format!("00-{trace}-b7ad6b7169203331-01")).expect("a parent");
        assert_eq!((found.trace_id[0], found.trace_id.len(), found.span_id[0]), (0x0a, 16, 0xb7));
        let nobody = "0".repeat(32);
        for bad in ["", "00", "00-x-y-z", &format!("00-{trace}-b7ad6b7169203331")] {
            assert_eq!(read(bad), None, "{bad}");
        }
        assert_eq!(read(&format!("00-{nobody}-b7ad6b7169203331-01")), None);
        assert_eq!(read(&format!("00-{}-b7ad6b7169203331-01", "é".repeat(16))), None);
    }
}
