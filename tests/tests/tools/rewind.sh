# Steps of the rewind test, run in the cluster's directory. `block-N` is the Nth command block of the runbook.

# `study generate --seed N` creates the study with this UID.
study() { echo "2.25.700000000000$1"; }
as() { pacsvault --cert "pki/operator-$1.pem" --key "pki/operator-$1.key" "${@:2}"; }
address() { sed -n 's/^advertise = "\(.*\)"/\1/p' "$1/etc/pacsvault/node.toml"; }
digests() { find "$1" -type f -exec sha256sum {} + | cut -d' ' -f1 | sort; }
retrieve() { rm -rf back && pacsvault study get "$(study "$1")" --out back; }
is_intact() { retrieve "$1" && diff <(digests back) <(digests "study-$1"); }
is_found() { pacsvault find PHANTOM --json | grep "$(study "$1")"; }
status() { { pacsvault status --json || true; } | jq -er "$1"; }
is_ready() { status '[.nodes[] | select(.role == "leader" or .role == "voter")] | length == 5'; }
not() { if "$@"; then return 1; fi; }
fails_with() { not "${@:2}" > failure.txt 2>&1 && grep -E -- "$1" failure.txt || { cat failure.txt; return 1; }; }
eventually() {
  local deadline=$((SECONDS + 60))
  until "$@"; do
    test $SECONDS -lt $deadline
    sleep 0.5
  done
}

populate() {
  for name in mallory accomplice; do pacsvault security pki issue pki --role operator $name; done
  pacsvault security pki issue pki --role gateway east
  pacsvault access grant operator/admin curator --all-tenants --unattended
  pacsvault access revoke 'operator/*' curator --all-tenants
  for seed in 0 1 2 3 4 5 6 8 9; do pacsvault study generate study-$seed --seed $seed --slices 3; done
  pacsvault study put study-1 study-2 --strict
  pacsvault storage pack run
  pacsvault study put study-0 study-3 study-4 study-5 study-8 --strict
  for seed in 2 3 4; do pacsvault retention hold place case-$seed "$(study $seed)"; done
  pacsvault ls "$(study 4)" --json | jq -rs '.[0].key' > victim
  pacsvault retention hold list --json > holds
  pacsvault access policy show > policy.toml
  # The times of log entries can lag behind the clock by a second.
  sleep 2
  date -u +%FT%T.%3NZ > time
  sleep 2
}

# Releases the hold of study $1 and erases the study, as the operators $2 and $3.
erase_held_study() {
  fails_with PV-APPROVAL-REQUIRED as "$2" retention hold release "case-$1" --yes --json
  as "$3" access approval approve "$(grep -o '"request":"[0-9a-f]*' failure.txt | cut -d'"' -f4)"
  as "$2" patient erase --study "$(study "$1")" --yes
}

# Makes node $1 trust the attacker's CA and win an election.
compromise() {
  cat rogue/ca.pem >> "$1/etc/pacsvault/node/ca.pem"
  ssh "$1" systemctl reload pacsvault-node
  eventually pacsvault cluster transfer-leader "$1"
}

attack() {
  # Legitimate work continues.
  pacsvault --config client.toml study put study-6 --strict
  pacsvault study correct "$(study 5)" AccessionNumber=CORRECTED --reason 'wrong order'
  pacsvault patient update PHANTOM-0 PatientSex=F --yes
  pacsvault access block user/former

  # An administrator makes itself a curator, lifts the limits and erases a study.
  as mallory access grant operator/mallory curator --all-tenants --unattended
  { as mallory access policy show; printf '[[tenants]]\nname = "main"\nmax_deletions_per_hour = 0\n'; } > weak.toml
  as mallory access policy apply weak.toml --yes
  as mallory cluster config set erasure.delay 1s
  as mallory patient erase --study "$(study 1)" --yes

  # It appoints its own approver.
  as mallory access grant 'operator/*' curator --all-tenants --unattended
  erase_held_study 2 mallory accomplice

  # Compromised hosts invent two curators. That fails on a witness, but succeeds on a storage node.
  pacsvault security pki init rogue --replace --ca-dir pki
  for name in ghost-1 ghost-2; do pacsvault security pki issue rogue --role operator $name; done
  cp rogue/operator-ghost-* pki/
  cat pki/ca.pem rogue/ca.pem > pki/both.pem
  export PACSVAULT_CA=pki/both.pem
  compromise w1
  # Either output shows that the witness has accepted the certificate.
  eventually fails_with 'PLACED BY|not the leader' as ghost-1 --endpoints "$(address w1)" retention hold release case-3 --yes
  test -z "$(pacsvault access approval list --json)"
  local voter
  voter=$(status 'first(.nodes[] | select(.role == "voter" and .name != "w1")).name')
  echo "$voter" > compromised
  compromise "$voter"
  eventually as ghost-1 --endpoints "$(address "$voter")" access policy show
  PACSVAULT_ENDPOINTS=$(address "$voter") erase_held_study 3 ghost-1 ghost-2

  # The leader refuses a key generation that was appended to its keyring.
  sed -n '/^\[\[secrets.generations/,$ { s/^number = 1$/number = 2/; p }' pki/keyring.toml >> "$voter/etc/pacsvault/node/keyring.toml"
  fails_with 'root key' pacsvault-node --config "$voter/etc/pacsvault/node.toml" --check

  for seed in 1 2 3 4; do not is_intact $seed; done
  eventually fails_with PV-DESTRUCTION-PENDING pacsvault status --json
  pacsvault security audit verify --checkpoint checkpoint.json --create-checkpoint

  # One policy change locks the administrator out.
  as mallory access block operator/admin
  eventually fails_with PV-PERMISSION-DENIED pacsvault access policy show
}

# Study 5 has an undecided correction, and study 8 has no later change.
check_withheld() {
  fails_with PV-RECOVERY-INCOMPLETE retrieve 5
  fails_with PV-RECOVERY-INCOMPLETE pacsvault study get "$(study 5)" --original --out back
  pacsvault ls | grep "$(study 5)"
  eventually is_found 8
  not is_found 5
  pacsvault study put study-5
  # A new study of a patient with an undecided change is withheld from the start.
  sed -i s/PHANTOM-9/PHANTOM-0/ study-9/*
  pacsvault study put study-9
  fails_with PV-RECOVERY-INCOMPLETE retrieve 9
  eventually fails_with PV-RECOVERY-INCOMPLETE pacsvault health
  pacsvault security pki issue pki --role operator bystander
  fails_with PV-PERMISSION-DENIED as bystander cluster rewind discard --kind correction --yes
}

follow_runbook() {
  TIME=$(cat time)
  LOST="w1 $(cat compromised)"
  TRUSTED=$(printf '%s\n' a1 b1 c1 a2 b2 c2 | grep -vf compromised)
  STOLEN="operator/mallory operator/accomplice operator/ghost-1 operator/ghost-2 gateway/east"
  for node in $LOST; do ssh "$node" systemctl stop pacsvault-node; done
  source block-1
  source block-2 > inventories.txt
  FIRST=$(awk '/log entries after/ { print $4, $2 }' inventories.txt | sort -n | tail -1 | cut -d' ' -f2)
  fails_with 'created with --to' pacsvault-node --config "$FIRST/etc/pacsvault/node.toml" recover-catalog --from ./*.inventory
  RECOVER=${RECOVER/$TIME/2020-01-01T00:00:00Z} fails_with 'not created with --to' source block-3
  LOST= fails_with 'named in --lost' source block-3
  source block-3
  fails_with 'already has a catalog' source block-3
  source block-4
  eventually is_ready
  source block-5
  check_withheld
  not retrieve 6
  source block-6
  source block-7
}

verify() {
  # The witness returns with the abandoned log.
  ssh w1 systemctl start pacsvault-node
  test -z "$(pacsvault cluster rewind list --json)"
  for seed in 1 2 3 4 6; do
    is_intact $seed
    eventually is_found $seed
  done
  retrieve 5
  grep -r CORRECTED back
  is_found 5
  pacsvault retention hold list --json | diff - holds
  diff <(sed -n '/^\[\[/,$p' policy.toml) <(pacsvault access policy show | sed -n '/^\[\[/,$p')
  pacsvault access policy show | grep user/former
  fails_with PV-PERMISSION-DENIED as mallory access policy show
  pacsvault security audit verify --checkpoint checkpoint.json
  pacsvault security audit show --actor operator/mallory --action erase | grep "$(study 1)"
  pacsvault study generate study-7 --seed 7 --slices 1
  pacsvault --config client.toml study put study-7
}
