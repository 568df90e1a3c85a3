//! Fuzz targets for the parsers of untrusted input.
//!
//! A target is a plain function that passes one input to a parser. It panics if the parser panics
//! or violates an invariant, and it returns whether the parser accepted the input. Two drivers run
//! the targets: [`mutation`] in the standard test suite, and libFuzzer (`libfuzzer/`) in long runs.
//!
//! The image decoders are third-party code that runs only in a sandbox, so they are not fuzzed
//! here.
#![cfg(feature = "fuzzing")]

mod archive;
mod deid;
mod dicom;
mod files;
mod governance;
mod grpc;
mod hl7;
mod http_requests;
pub mod mutation;
mod pack;
mod raft;
mod remote;
mod target;

pub use self::target::Target;

/// Declares [`TARGETS`], and one test for each target.
macro_rules! targets {
    ($($module:ident::$name:ident from $seeds:ident,)*) => {
        /// Every fuzz target.
        pub const TARGETS: &[Target] = &[$(Target {
            name: stringify!($name),
            run: $module::$name,
            seeds: $module::$seeds,
        },)*];

        #[cfg(test)]
        mod survives_mutation {
            $(#[test]
            fn $name() {
                crate::mutation::run(crate::TARGETS, stringify!($name));
            })*
        }
    };
}

targets! {
    deid::deidentified_file from file_seeds,
    dicom::file_header from file_seeds,
    dicom::instance_index_entry from file_seeds,
    dicom::excerpt_selection from file_seeds,
    dicom::conversion_limits from conversion_seeds,
    dicom::corrected_file from file_seeds,
    dicom::dicomdir_record from file_seeds,
    dicom::deflated_file from deflated_seeds,
    dicom::data_set from data_set_seeds,
    dicom::query_identifier from identifier_seeds,
    dicom::record_key from record_key_seeds,
    dicom::character_set from character_set_seeds,
    dicom::metadata_json from metadata_seeds,
    dicom::codestream_header from codestream_seeds,
    dicom::pdu from pdu_seeds,
    dicom::dimse_command from command_seeds,
    dicom::commitment_request from commitment_seeds,
    dicom::rejection_note from rejection_note_seeds,
    hl7::hl7_message from message_seeds,
    http_requests::proxy_header from proxy_seeds,
    http_requests::http_credentials from credential_seeds,
    http_requests::web_authentication from web_seeds,
    http_requests::id_token from token_seeds,
    http_requests::dicomweb_request from dicomweb_seeds,
    http_requests::health_record_query from health_record_seeds,
    http_requests::stow_multipart from multipart_seeds,
    http_requests::s3_request from s3_seeds,
    http_requests::s3_chunked_body from chunked_seeds,
    http_requests::s3_xml from xml_seeds,
    grpc::grpc_headers from header_seeds,
    grpc::grpc_status from status_seeds,
    grpc::grpc_status_details from details_seeds,
    grpc::grpc_frame from frame_seeds,
    grpc::rpc_request from request_seeds,
    grpc::rpc_reply from reply_seeds,
    grpc::log_entry from entry_seeds,
    archive::archive_put_header from put_seeds,
    archive::archive_get_request from get_seeds,
    raft::raft_request from request_seeds,
    raft::raft_response from response_seeds,
    remote::find_response from find_seeds,
    remote::qido_response from qido_seeds,
    remote::stow_response from stow_seeds,
    governance::audit_checkpoint from checkpoint_seeds,
    governance::audit_export from export_seeds,
    governance::migration_signature from signature_seeds,
    governance::policy_file from policy_seeds,
    governance::feed_cursor from cursor_seeds,
    pack::pack_member from member_seeds,
    pack::pack_offset_table from table_seeds,
    pack::pack_excerpts from excerpt_seeds,
    pack::pack_manifest from manifest_seeds,
    files::shard_record from record_seeds,
    files::shard_label from label_seeds,
    files::receipt from receipt_seeds,
    files::certificate from certificate_seeds,
    files::key_file from key_seeds,
    files::medium from medium_seeds,
    files::correction_document from correction_seeds,
    files::identifier from identifier_seeds,
}
