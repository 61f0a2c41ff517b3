# Needs pull-request-branch in the parent directory; see docs/use/pull-requests.md.
name: Lakebed branch
description: Creates or resets the database branch of a pull request and migrates it, or deletes it.

inputs:
  action:
    description: update or delete
    default: update
  number:
    description: Number of the pull request. The branch is pr-NUMBER.
    default: ${{ github.event.pull_request.number }}
  migrate:
    description: Bash commands that migrate the database at DATABASE_URL. Pass text from the pull request in env, never here.
  connect:
    description: Controllers of the tier, as lakebed://HOST:PORT. Overrides LAKEBED_CONNECT.
  ca:
    description: The tier's CA, as `lakebed token create` prints it or as PEM. Overrides LAKEBED_CA.
  token:
    description: A branch token. Overrides LAKEBED_TOKEN.
  parent:
    description: The parent, as BRANCH or TENANT/BRANCH. Overrides PR_PARENT.
  database:
    description: The database to migrate and compare. Overrides PR_DATABASE.
  ttl:
    description: Time from the last update until the branch expires. Overrides PR_TTL.

outputs:
  url:
    description: The branch's connection string, which is masked in the log
    value: ${{ steps.branch.outputs.url }}
  diff-file:
    description: Path of a file with all of the schema's changes
    value: ${{ steps.branch.outputs.diff-file }}

runs:
  using: composite
  steps:
    - id: branch
      shell: bash
      # GitHub would paste an expression in `run` into the script as code, so every input is a variable.
      env:
        INPUT_ACTION: ${{ inputs.action }}
        INPUT_NUMBER: ${{ inputs.number }}
        INPUT_MIGRATE: ${{ inputs.migrate }}
        LAKEBED_CA: ${{ inputs.ca || env.LAKEBED_CA }}
        LAKEBED_CONNECT: ${{ inputs.connect || env.LAKEBED_CONNECT }}
        LAKEBED_TOKEN: ${{ inputs.token || env.LAKEBED_TOKEN }}
        PR_PARENT: ${{ inputs.parent || env.PR_PARENT }}
        PR_DATABASE: ${{ inputs.database || env.PR_DATABASE }}
        PR_TTL: ${{ inputs.ttl || env.PR_TTL }}
      run: |
        # With one stream, the runner reads a mask before any output that needs it.
        exec 2>&1
        for name in LAKEBED_CONNECT LAKEBED_TOKEN PR_PARENT PR_DATABASE PR_TTL; do
            [[ ${!name} ]] || unset "$name"
        done
        work=$(mktemp -d "$RUNNER_TEMP/lakebed.XXXXXX")

        # Messages quote names, which the runner must not take for workflow commands.
        resume=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
        echo "::stop-commands::$resume"
        trap 'printf "\n::%s::\n" "$resume"' EXIT

        script=$GITHUB_ACTION_PATH/../pull-request-branch
        if [[ $INPUT_ACTION != update ]]; then
            bash "$script" "$INPUT_ACTION" "$INPUT_NUMBER"
            exit
        fi

        mask_and_migrate() {
            local resume=$1 secret secrets=("$DATABASE_URL")
            if [[ $DATABASE_URL =~ ^[a-z]+://[^:/@]*:([^@/]+)@ ]]; then
                secrets+=("${BASH_REMATCH[1]}" "$(printf %b "${BASH_REMATCH[1]//%/\\x}")")
            fi
            echo "::$resume::"
            for secret in "${secrets[@]}"; do
                echo "::add-mask::${secret//%/%25}"
            done
            echo "::stop-commands::$resume"
            echo "url=$DATABASE_URL" >>"$GITHUB_OUTPUT"
            bash -eo pipefail -c "$INPUT_MIGRATE"
        }
        export -f mask_and_migrate
        bash "$script" update "$INPUT_NUMBER" mask_and_migrate "$resume" >"$work/schema.diff"
        echo "diff-file=$work/schema.diff" >>"$GITHUB_OUTPUT"

        # GitHub drops a summary above 1 MiB. In Markdown, a carriage return starts a line, and backticks end the block
        # unless they are indented by four spaces.
        LC_ALL=C awk -v branch="pr-$INPUT_NUMBER" -v limit_bytes=900000 '
            BEGIN { print "### Schema changes of " branch "\n" }
            NR == 1 { print "```diff" }
            { gsub(/\r/, "^M"); sub(/^ *```/, "    &"); bytes += length($0) + 1 }
            bytes > limit_bytes { exit }
            { print }
            END {
                print (NR ? "```" : "None.")
                if (bytes > limit_bytes) print "\nTruncated. The output diff-file names a file with all changes."
            }' "$work/schema.diff" >>"$GITHUB_STEP_SUMMARY"
