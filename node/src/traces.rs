//! Exports traces over OTLP. This module requires the `otlp` feature.
//!
//! Set `OTEL_EXPORTER_OTLP_ENDPOINT` to the address of a collector, such as
//! `http://collector:4317`. If it is not set, no traces are exported.
//!
//! # Invariants
//!
//! - All spans of one request belong to one trace, across processes, because the trace ID is
//!   derived from the request ID.
//! - Spans that the collector cannot accept are dropped. Exporting never delays a request.

use opentelemetry::{
    KeyValue,
    trace::{SpanId, TraceId, TracerProvider},
};
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::{
    Resource,
    trace::{IdGenerator, RandomIdGenerator, SdkTracerProvider},
};
use pacsvault_ports::trace_context::current_request_id;
use tracing::Subscriber;
use tracing_subscriber::{Layer, registry::LookupSpan};

const ENDPOINT_ENV_VAR: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// The length of a trace ID in hexadecimal digits.
const TRACE_ID_HEX_DIGITS: usize = 32;

/// Derives trace IDs from the current request ID. Span IDs, and the IDs of traces outside a
/// request, are random.
#[derive(Debug, Default)]
struct RequestTraceIdGenerator(RandomIdGenerator);

/// Returns the trace ID for a request ID. If the request ID starts with 32 hexadecimal digits, they
/// are used as the trace ID, so that a client can choose it. Otherwise the trace ID is a hash of
/// the request ID.
fn trace_id_for(request_id: &str) -> TraceId {
    let client_trace_id = request_id
        .get(..TRACE_ID_HEX_DIGITS)
        .and_then(|digits| TraceId::from_hex(digits).ok());
    client_trace_id.unwrap_or_else(|| {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&blake3::hash(request_id.as_bytes()).as_bytes()[..16]);
        TraceId::from_bytes(bytes)
    })
}

impl IdGenerator for RequestTraceIdGenerator {
    fn new_trace_id(&self) -> TraceId {
        current_request_id().map_or_else(|| self.0.new_trace_id(), |id| trace_id_for(id.as_str()))
    }

    fn new_span_id(&self) -> SpanId {
        self.0.new_span_id()
    }
}

/// Returns the layer that exports spans, or `None` if no endpoint is configured or the exporter
/// cannot be started.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync>()
-> Option<Box<dyn Layer<S> + Send + Sync>> {
    std::env::var_os(ENDPOINT_ENV_VAR)?;
    // The exporter has its own runtime, because it must outlive the node's runtime.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let runtime = Box::leak(Box::new(
        runtime
            .inspect_err(|error| eprintln!("warning: trace export is disabled: {error}"))
            .ok()?,
    ));
    let _runtime_guard = runtime.enter();
    let exporter = SpanExporter::builder().with_tonic().build();
    let exporter = exporter
        .inspect_err(|error| {
            eprintln!("warning: trace export is disabled: {ENDPOINT_ENV_VAR}: {error}")
        })
        .ok()?;
    let resource = Resource::builder()
        .with_service_name("pacsvault-node")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .build();
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_id_generator(RequestTraceIdGenerator::default());
    let provider = Box::leak(Box::new(provider.with_resource(resource).build()));
    Some(
        tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("pacsvault"))
            .boxed(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_id_is_derived_from_request_id() {
        assert_eq!(trace_id_for("7f3a"), trace_id_for("7f3a"));
        assert_ne!(trace_id_for("7f3a"), trace_id_for("7f3b"));
    }

    #[test]
    fn client_trace_id_is_preserved() {
        let request_id = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        assert_eq!(
            trace_id_for(request_id).to_string(),
            &request_id[..TRACE_ID_HEX_DIGITS]
        );
    }
}
