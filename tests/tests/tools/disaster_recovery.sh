# Steps of the disaster recovery test, run in the cluster's directory. `outside` contains third-party records, which survive the disaster and which the runbook does not use.

export RESTIC_REPOSITORY=$PWD/repository RESTIC_PASSWORD_FILE=$PWD/password

gateway() { pacsvault --cert outside/gateway-demo.pem --key outside/gateway-demo.key "$@"; }
put_note() { echo "$2" > note.txt && gateway object put note.txt --study "$1" --name "${3:-Report: Müller.txt}" --receipts outside/receipts; }
study() { sed -n "$1p" outside/studies; }
check_status() { { pacsvault health --json || true; } | jq -r --arg name "$1" '.checks[]? | select(.name == $name) | .status'; }
# Asserts that the command fails with the given message.
expect_failure() {
  local expected=$1
  shift
  if "$@" > failure.txt 2>&1; then cat failure.txt; return 1; fi
  grep -- "$expected" failure.txt || { cat failure.txt; return 1; }
}

# Creates a history that plain writes cannot reproduce.
populate() {
  mkdir -p outside/receipts && cp pki/gateway-demo.* outside/
  for seed in 1 2 3; do pacsvault study generate "study-$seed" --seed $seed --slices "$([ "$FULL" ] && echo 700 || echo 3)"; done
  gateway study put study-1 study-2 study-3 --receipts outside/receipts
  pacsvault storage pack run
  pacsvault ls --json | jq -r .study > outside/studies
  local kept=$(study 1)
  local changed=$(study 2)
  # Versions 1, 3 and 4 remain. Two adjacent versions are identical, and the last version is deleted.
  for text in one two one four five; do put_note "$changed" $text report; done
  for hole in 2 5; do pacsvault object delete "$changed/@/report" --version $hole --yes; done
  put_note "$kept" old && sleep 1 && local then=$(date -u +%FT%TZ) && sleep 1
  put_note "$kept" new && pacsvault study restore "$kept" --as-of "$then" --yes
  pacsvault study correct "$changed" PatientID=RIGHT-7 --reason "wrong patient"
  pacsvault storage profile set 'twice=1+1:1 node'
  pacsvault --tenant lab object put note.txt --bucket results --name '../a/B.txt' --profile twice
  : > empty && pacsvault --tenant lab object put empty --bucket results
  if [ "$FULL" ]; then mkdir many && (cd many && seq 17000 | split -l 1 -a 4) && pacsvault --tenant lab object put many --bucket many --jobs 32 > /dev/null; fi
  pacsvault retention add gone "StudyInstanceUID=$kept" --years 90 --yes
  pacsvault explain "$kept" --json | jq -e '.retention | length == 1'
  pacsvault retention remove gone --yes
  pacsvault retention add stays "StudyInstanceUID=$kept" --years 80 --yes
  pacsvault --tenant lab retention hold place case-7 @results --reason "asked by the court"
  pacsvault retention hold place brief "$(study 3)" --reason "to be erased"
  expect_failure PV-APPROVAL-REQUIRED pacsvault retention hold release brief --yes
  pacsvault security pki issue pki --role operator second
  pacsvault --cert pki/operator-second.pem --key pki/operator-second.key access approval approve "$(pacsvault access approval list --json | jq -r .request)"
  pacsvault access block gateway/stolen
  pacsvault cluster host join "$(pacsvault cluster host token auditor/dpo --json | jq -r .token)" --out outside/dpo
  pacsvault security pki issue pki --role auditor dpo && mv pki/auditor-dpo.* outside/
  pacsvault access grant ae/CT1 writer
  pacsvault security pki issue pki --role backup nightly
  pacsvault study generate study-4 --seed 4 --slices 3
}

# Merges the patient of the fourth study, holds the surviving patient, rejects one image, and adds a label.
change_identities() {
  pacsvault ls --json | jq -r .study | grep -vxFf outside/studies > added
  cat added >> outside/studies
  local patient=$(gateway find "StudyInstanceUID=$(study 4)" --json | jq -r .PatientID)
  local instance=$(pacsvault ls "$(study 4)" --json | jq -rs 'first.key | split("/") | last')
  pacsvault patient merge "$patient@NORTH" SURVIVOR@NORTH 'PatientName=Merged^Mia' --force --yes
  pacsvault patient update SURVIVOR@NORTH PatientBirthDate=19700131 --yes
  pacsvault retention hold place case-8 --patient SURVIVOR@NORTH --reason "follows the patient"
  pacsvault study reject "$(study 4)" --instance "$instance" --reason-code patient-safety --yes
  pacsvault study label add teaching "$(study 4)"
}

# Captures all state that is visible to users.
capture_state() {
  rm -rf "$1" && mkdir "$1"
  for tenant in main lab; do
    pacsvault --tenant $tenant retention hold list --json
    for place in $(pacsvault --tenant $tenant ls --json | jq -r '.study // "@" + .bucket'); do
      pacsvault --tenant $tenant ls "$place" --versions --json | jq -c 'del(.degraded, .survives)' | tee versions
      tail -n 5 versions | jq -r '"\(.version) \(.key)"' | while read -r version key; do
        pacsvault object stat "$key" --version "$version" --json | jq -c '{origin, profile, attributes}'
      done
      pacsvault --tenant $tenant explain "$place" --json | jq -c 'del(.trashed)'
    done
  done > "$1/catalog"
  for uid in $(cat outside/studies); do
    gateway study get "$uid" --out "$1/$uid-current"
    gateway study get "$uid" --all-versions --original --out "$1/$uid"
  done
  pacsvault --tenant lab object get '@results/../a/B.txt' --out "$1/object"
  gateway find --level instance --limit 10000 --json | sort > "$1/images"
  gateway find PatientID=RIGHT-7 --json | tee "$1/corrected" | grep "$(study 2)"
  gateway find PatientID=SURVIVOR PatientBirthDate=19700131 Label=teaching --json | grep "$(study 4)"
  [ "$(grep -rl Merged^Mia "$1/$(study 4)-current" | wc -l)" = 2 ]
  pacsvault access policy show --json | jq 'del(.version, .access_keys[]?.encrypted_secret) | .blocked -= ["node/a2"]' > "$1/policy"
}

back_up() {
  capture_state outside/before
  pacsvault security audit verify --checkpoint outside/checkpoint --create-checkpoint
  pacsvault security audit export --out outside/audit
  pacsvault study history "$(study 2)" --json > outside/custody
  echo "a password" > password
  pacsvault backup init
  pacsvault --cert pki/backup-nightly.pem --key pki/backup-nightly.key backup run
  # The second backup reuses the complete audit log chunks of the first.
  pacsvault --cert pki/backup-nightly.pem --key pki/backup-nightly.key backup run
  pacsvault backup list --json | jq -rs '"\(last.bytes / 1048576 | floor) MiB"' > outside/size
}

destroy_local_state() {
  rm -rf pki admin config.toml shares/share-[24].txt password client.toml study-? many files
  expect_failure "2 provided, 3 required" pacsvault security key restore keys.bundle --out pki shares/share-[13].txt
}

compare() {
  # A packed study is recovered as a pack, although automatic packing is disabled.
  pacsvault ls "$(study 3)" --json | jq -rs '.[:2][].key' | xargs -n 1 pacsvault object stat --json |
    jq -se 'length == 2 and .[0].write_id == .[1].write_id'
  # Packing must preserve the original times and origins that the recovery has restored.
  pacsvault storage pack run "$(study 1)"
  capture_state after
  diff -r outside/before after
  cp outside/checkpoint checkpoint && pacsvault security audit verify --checkpoint checkpoint
  rm -f audit && pacsvault security audit export --out audit
  local records=$(($(wc -l < outside/audit) - 1))
  cmp <(head -n $records audit) <(head -n $records outside/audit)
  pacsvault study history "$(study 2)" --json > custody
  cmp outside/custody <(head -n "$(wc -l < outside/custody)" custody)
  pacsvault security audit show --action hold | grep "asked by the court"
  pacsvault object receipt verify outside/receipts/*
  pacsvault --cert outside/dpo/pki/auditor-dpo.pem --key outside/dpo/pki/auditor-dpo.key access whoami
  expect_failure "another key" pacsvault --cert outside/auditor-dpo.pem --key outside/auditor-dpo.key access whoami
  expect_failure PV-UNDER-RETENTION pacsvault study delete "$(study 1)" --yes
  expect_failure PV-LEGAL-HOLD pacsvault --tenant lab object delete @results --yes
}

# The recovered cluster operates normally and can restore individual studies.
resume_operation() {
  export RESTIC_PASSWORD_FILE=pki/repository-password
  put_note "$(study 2)" six report
  pacsvault object stat "$(study 2)/@/report" --json | jq -e '.version == 6'
  pacsvault backup recover --yes | grep "is already complete"
  pacsvault backup recover --study "$(study 2)" --yes
  pacsvault object stat "$(study 2)/@/report" --json | jq -e '.version == 4'
}

recover_one_bucket() {
  export RESTIC_PASSWORD_FILE=pki/repository-password
  pacsvault --tenant pacs backup recover --bucket locked --yes
  pacsvault --tenant pacs backup recover --bucket locked --yes --json | jq -s -e 'last.versions == 0'
  pacsvault backup verify --read-data
}

# Holds the write locks of the search databases, and checks that the recovery waits for them.
expect_closed_until_indexed() {
  local files=($(find a1 b1 c1 -name studies.db-shm))
  [ ${#files[@]} = 3 ]
  # SQLite's write lock is byte 120 of the WAL index.
  coproc locker {
    python3 -c 'import fcntl, os, sys
for path in sys.argv[1:]:
    fcntl.lockf(os.open(path, os.O_RDWR), fcntl.LOCK_EX, 1, 120)
print(flush=True)
input()' "${files[@]}"
  }
  read -r <&"${locker[0]}"
  pacsvault backup recover --from-dir files --yes &
  until [ -n "$(pacsvault ls --json)" ]; do kill -0 $!; done
  # An ordinary search falls back to an outdated index after three seconds.
  sleep 10
  kill -9 $!
  expect_failure PV-PERMISSION-DENIED gateway ls
  echo >&"${locker[1]}"
}

recover_from_damaged_directory() {
  pacsvault access grant operator/admin reader --all-tenants
  export RESTIC_PASSWORD_FILE=pki/repository-password
  restic --no-cache restore latest --target files
  restic --no-cache --repo repository/parts/000001 restore "$(jq -r '.parts[0].snapshot' files/catalog/tables/manifest.json)" --target files
  # Delete markers and multipart upload parts are not files.
  [ "$(LC_ALL=C ls files/pacs/buckets/locked/objects | xargs)" = "empty~v1 gone~v1 held same same~v1" ]
  unset RESTIC_REPOSITORY RESTIC_PASSWORD_FILE
  # A log signed under another CA, a modified log or an incomplete catalog must not put the cluster into recovery mode.
  pacsvault security pki init other
  expect_failure PV-AUDIT-VERIFICATION-FAILED pacsvault backup recover --from-dir files --trust-ca other/ca.pem --yes
  cp -r files/catalog catalog && sed -i 's/"hold"/"read"/' files/catalog/audit/0*.jsonl
  expect_failure PV-AUDIT-VERIFICATION-FAILED pacsvault backup recover --from-dir files --yes
  cp catalog/audit/* files/catalog/audit/ && rm "$(ls files/catalog/tables/contents/* | tail -1)"
  expect_failure tables/contents pacsvault backup recover --from-dir files --yes
  cp -r catalog/tables files/catalog/ && rm "$(ls files/catalog/tables/identity/* | tail -1)"
  expect_failure tables/identity pacsvault backup recover --from-dir files --yes
  # Under another cluster ID, the pseudonyms of the patients would match nothing.
  cp -r catalog/tables files/catalog/ && jq '.cluster = "other"' catalog/cluster.json > files/catalog/cluster.json
  expect_failure "cannot recover merges" pacsvault backup recover --from-dir files --yes
  cp catalog/cluster.json files/catalog/ && mv files/lab/buckets away
  local file=$(find files -name 'report~v1')
  echo eno > "$file"
  # Each hold adds an audit record, so that the log fills a chunk.
  seq 16400 | jq -s 'map({name: "h", scope: "other/1.\(.)", placed_by: "operator/old", placed_at: "2020-01-01T00:00:00Z"})' > more
  jq -s add more files/catalog/holds.json > holds.json && mv holds.json files/catalog/
  pacsvault backup recover --from-dir files --yes &
  until [ -n "$(pacsvault --tenant lab retention hold list --json)" ]; do kill -0 $!; done
  kill -9 $! || true
  # The interrupted recovery is reported until it has been completed.
  expect_failure "disaster recovery has not finished" pacsvault status
  [ "$(check_status unfinished-operations)" = critical ]
  expect_failure PV-PERMISSION-DENIED gateway ls
  expect_closed_until_indexed
  # Unreadable files keep only their own study and bucket nearline.
  expect_failure PV-RECOVERY-INCOMPLETE pacsvault backup recover --from-dir files --yes
  grep 'report~v1' failure.txt && grep lab/buckets/results failure.txt || false
  gateway ls "$(study 1)"
  expect_failure "could not read all of it" gateway ls "$(study 2)"
  expect_failure "could not read all of it" pacsvault study delete "$(study 2)" --yes
  expect_failure "has yet to copy 2 studies and buckets" pacsvault health
  echo one > "$file" && mv away files/lab/buckets
  pacsvault backup recover --from-dir files --yes
  local deadline=$((SECONDS + 120))
  until [ "$(check_status unfinished-operations)" = ok ]; do [ $SECONDS -lt $deadline ]; done
}

# Backups continue in the same repository. They keep the complete audit log chunks, but omit erased reasons.
back_up_again() {
  export RESTIC_PASSWORD_FILE=pki/repository-password
  # The recovered catalog does not know the cursors in the backup, so all studies are compared again.
  pacsvault backup run --json | jq -e '.changed_studies_and_buckets >= .studies and .reused_objects > 0'
  restic --no-cache restore latest --include /catalog/reasons --target unerased
  local reasons=$(jq -s 'add | length' unerased/catalog/reasons/*.json)
  pacsvault patient erase --study "$(study 3)" --yes
  pacsvault backup run
  restic --no-cache restore latest --include /catalog --target again
  cat again/catalog/audit/*.jsonl > log && pacsvault security audit verify log --checkpoint outside/checkpoint
  test -f again/catalog/audit/000000000000-*.jsonl
  jq -s -e "add | length == $reasons - 1" again/catalog/reasons/*.json
}
