//! The `gateway` commands, which show and maintain the registry of gateways.

use pacsvault_cli_args::Gateway;
use pacsvault_client::v1::GatewayHealth;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_view::health::gateway_json;

use super::shared::health_report::{GATEWAY_HEADERS, gateway_row};
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, eprint_line, format_table, report_done},
};

pub async fn run(context: &Context, command: Gateway) -> Result<(), Failure> {
    let client = context.connect()?;
    let gateways = client.admin().check_health().await?.gateways;
    match command {
        Gateway::List => {
            print_list(context.out, &gateways);
            Ok(())
        }
        Gateway::Forget { name } => {
            let text = name.to_string();
            if gateways.iter().all(|gateway| gateway.name != text) {
                return Err(Failure::new(
                    ErrorCode::NotFound,
                    format!("gateway {text} is not registered"),
                )
                .with_hint("list the gateways with `pacsvault gateway list`"));
            }
            client.admin().forget_gateway(name).await?;
            report_done(
                context.out,
                format!("Removed gateway {text} from the registry."),
            )
        }
    }
}

fn print_list(out: Output, gateways: &[GatewayHealth]) {
    if out.json {
        for gateway in gateways {
            out.print_json(&gateway_json(gateway));
        }
    } else if gateways.is_empty() {
        eprint_line("No gateway is registered.");
    } else {
        let rows: Vec<Vec<String>> = gateways.iter().map(gateway_row).collect();
        out.print_line(format_table(&GATEWAY_HEADERS, &rows));
        for gateway in gateways
            .iter()
            .filter(|gateway| !gateway.problem.is_empty())
        {
            out.print_line(format!("\n{}: {}", gateway.name, gateway.problem));
        }
    }
}
