//! The weak security settings of this node, and those that gateways have reported to it.

use pacsvault_model::wire::v1;

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::Error,
};

pub fn report_gateway_settings(
    context: &RequestContext<'_>,
    permit: Permit,
    request: v1::ReportGatewaySettingsRequest,
) -> Result<Authorized<v1::ReportGatewaySettingsResponse>, Error> {
    let node = context.node;
    let now = node.parts.env.now().0;
    node.gateway_reports
        .insert(context.requester.subject(), request, now)?;
    Ok(Authorized::new(
        permit,
        v1::ReportGatewaySettingsResponse {},
    ))
}

pub fn get_weak_settings(
    context: &RequestContext<'_>,
    permit: Permit,
) -> Authorized<v1::GetWeakSettingsResponse> {
    let node = context.node;
    let response = v1::GetWeakSettingsResponse {
        node_settings: node.parts.weak_settings.clone(),
        ..node.gateway_reports.recent(node.parts.env.now().0)
    };
    Authorized::new(permit, response)
}
