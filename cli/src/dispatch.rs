//! Routes each parsed command to its handler.

use pacsvault_runtime::outlive_file_limits;

use crate::{
    Context, admin,
    args::{
        Bench, Cluster, Command, Common, Data, Node, Object, Operations, Patient, Protection, Rm, Security, Study,
        Target, Tools, Undrain, Verify, Volume,
        access::{Approval, Auth},
        help,
    },
    backup, bench, correct, dev, drain, explain,
    failure::Failure,
    find, get, govern, inspect, keys, media, offline, plan, probe, put, receipt, repair, scrub, status, verify,
    webhook, what_if,
};

pub async fn run(context: &Context, command: Command) -> Result<(), Failure> {
    outlive_file_limits();
    match command {
        Command::Common(command) => common(context, command).await,
        Command::Data(command) => data(context, command).await,
        Command::Protection(command) => protection(context, command).await,
        Command::Operations(command) => operations(context, command).await,
        Command::Security(command) => security(context, command).await,
        Command::Tools(command) => tools(context, command).await,
    }
}

async fn common(context: &Context, command: Common) -> Result<(), Failure> {
    match command {
        Common::Status(args) => status::run(context, args).await,
        Common::Ls(args) => inspect::ls(context, args).await,
        Common::Find(args) => find::run(context, args).await,
        // Error codes contain none of these characters, and every UID, bucket and key contains one of them.
        Common::Explain { subject: Some(name) } if name.contains(['.', '/', '@']) => {
            govern::keep::explain(context, &name).await
        }
        Common::Explain { subject } => explain::run(context.out, subject.as_deref()),
        Common::Dev(args) => dev::run(context, args).await,
    }
}

async fn data(context: &Context, command: Data) -> Result<(), Failure> {
    match command {
        Data::Study(command) => study(context, command).await,
        Data::Object(command) => object(context, command).await,
        Data::Patient(command) => patient(context, command).await,
        Data::Bucket(command) => govern::buckets::bucket(context, command).await,
        Data::Share(command) => govern::share::run(context, command).await,
        Data::Receipt(command) => receipt::run(context, command).await,
        Data::Media(command) => media::run(context, command).await,
    }
}

async fn study(context: &Context, command: Study) -> Result<(), Failure> {
    match command {
        Study::Put(args) => put::run(context, args.into()).await,
        Study::Get(args) => get::run(context, args.into()).await,
        Study::Verify { study } => verify::verify(context, Verify { object: study.to_string() }).await,
        Study::Delete { study, yes } => inspect::rm(context, Rm { object: study.to_string(), number: None, yes }).await,
        Study::Restore(args) => govern::restore::run(context, args.into()).await,
        Study::Correct(args) => correct::correct(context, args).await,
        Study::History { study } => govern::audit::custody(context, study).await,
        Study::SetProfile { study, profile, clear: _ } => repair::set_study_profile(context, study, profile).await,
        Study::Generate(args) => offline::sample(context, args),
    }
}

async fn object(context: &Context, command: Object) -> Result<(), Failure> {
    match command {
        Object::Put(args) => put::run(context, args.into()).await,
        Object::Get(args) => get::run(context, args.into()).await,
        Object::Stat(args) => inspect::head(context, args).await,
        Object::Verify(args) => verify::verify(context, args).await,
        Object::Delete(args) => inspect::rm(context, args).await,
        Object::Restore(args) => govern::restore::run(context, args.into()).await,
    }
}

async fn patient(context: &Context, command: Patient) -> Result<(), Failure> {
    match command {
        Patient::Merge(args) => correct::merge(context, args).await,
        Patient::Erase { verify, .. } if !verify.is_empty() => govern::remove::check_erased(context, verify).await,
        Patient::Erase { patient, study, yes, .. } => govern::remove::erase(context, patient, &study, yes).await,
        Patient::AccessReport { patient } => govern::audit::access_report(context, patient).await,
    }
}

async fn protection(context: &Context, command: Protection) -> Result<(), Failure> {
    match command {
        Protection::Backup(command) => backup::run(context, command).await,
        Protection::Trash(command) => govern::remove::trash(context, command).await,
        Protection::Retention(command) => govern::keep::retain(context, command).await,
        Protection::Hold(command) => govern::keep::hold(context, command).await,
    }
}

async fn operations(context: &Context, command: Operations) -> Result<(), Failure> {
    match command {
        Operations::Cluster(Cluster::Membership(command)) => admin::run(context, command).await,
        Operations::Cluster(Cluster::Plan(args)) => plan::run(context, args).await,
        Operations::Cluster(Cluster::WhatIf(args)) => what_if::run(context, args).await,
        Operations::Cluster(Cluster::EvictionWebhook(args)) => webhook::run(context, args).await,
        Operations::Node(command) => node(context, command).await,
        Operations::Volume(command) => volume(context, command).await,
        Operations::Profile(command) => repair::profile(context, command).await,
        Operations::Tier(command) => govern::tier::run(context, command).await,
        Operations::Repair(command) => repair::run(context, command).await,
        Operations::Scrub(command) => scrub::run(context, command).await,
    }
}

async fn node(context: &Context, command: Node) -> Result<(), Failure> {
    match command {
        Node::Drain { node, options } => drain::drain(context, options.for_target(Target::Node(node))).await,
        Node::Undrain { node } => drain::undrain(context, Undrain { target: Target::Node(node) }).await,
        Node::Remove(args) => drain::remove(context, args).await,
        Node::OkToStop { node, timeout } => {
            admin::ok_to_stop(context, &context.connect()?, &node, timeout.unwrap_or_default()).await
        }
    }
}

async fn volume(context: &Context, command: Volume) -> Result<(), Failure> {
    match command {
        Volume::Drain { volume, options } => drain::drain(context, options.for_target(Target::Volume(volume))).await,
        Volume::Undrain { volume } => drain::undrain(context, Undrain { target: Target::Volume(volume) }).await,
        Volume::Fence { volume, yes: _ } => admin::fence(context, &context.connect()?, volume).await,
        Volume::Unfence { volume } => admin::unfence(context, &context.connect()?, volume).await,
    }
}

async fn security(context: &Context, command: Security) -> Result<(), Failure> {
    match command {
        Security::Auth(Auth::Login { mfa, port }) => govern::login::login(context, mfa, port).await,
        Security::Auth(Auth::Logout) => govern::login::logout(context),
        Security::Auth(Auth::Whoami) => govern::access::whoami(context, &context.connect()?).await.map(drop),
        Security::Access(command) => govern::access::access(context, command).await,
        Security::AccessKey(command) => govern::buckets::key_pair(context, command).await,
        Security::Approval(command) => approval(context, command).await,
        Security::Policy(command) => govern::access::policy(context, command).await,
        Security::Audit(command) => govern::audit::run(context, command).await,
        Security::Key(command) => keys::run(context, command).await,
        Security::Pki(command) => offline::pki(context, command),
    }
}

async fn approval(context: &Context, command: Approval) -> Result<(), Failure> {
    match command {
        Approval::List => govern::remove::approve(context, None, None).await,
        Approval::Show { digest } => govern::remove::approve(context, Some(digest), None).await,
        Approval::Approve { digest } => govern::remove::approve(context, Some(digest), Some(true)).await,
        Approval::Decline { digest } => govern::remove::approve(context, Some(digest), Some(false)).await,
    }
}

async fn tools(context: &Context, command: Tools) -> Result<(), Failure> {
    match command {
        Tools::Bench(Bench::Benchmark(command)) => bench::run(context, command).await,
        Tools::Bench(Bench::Probe(args)) => probe::run(context, args).await,
        Tools::Completion { shell } => offline::completion(shell),
        Tools::Man { out } => offline::man_pages(context, &out),
        Tools::Options => {
            context.out.say(help::options_text());
            Ok(())
        }
    }
}
