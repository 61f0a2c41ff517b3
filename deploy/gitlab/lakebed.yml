# Keeps a database branch for each merge request; see docs/use/pull-requests.md.
# The jobs need bash, pull-request-branch, curl, jq, psql and pg_dump on PATH.

# The jobs below start a merge request pipeline, whose result decides whether the request can be merged. Without any
# workflow rule, that pipeline would omit the project's jobs that have no rules. The project's own rules replace this one.
workflow:
  rules:
    - when: always

.lakebed:
  stage: test
  rules:
    - if: $CI_PIPELINE_SOURCE == "merge_request_event" && $CI_MERGE_REQUEST_SOURCE_PROJECT_ID == $CI_MERGE_REQUEST_PROJECT_ID
  # A reset would end the sessions of an earlier pipeline.
  resource_group: lakebed-pr-$CI_MERGE_REQUEST_IID
  environment:
    name: lakebed/pr-$CI_MERGE_REQUEST_IID

lakebed-branch:
  extends: .lakebed
  environment:
    on_stop: lakebed-delete
  # `script` runs in the same shell, so it gets DATABASE_URL and `masked` without an artifact.
  before_script:
    - |
      # GitLab cannot mask a value that a job obtains. This runs a command, and hides the URL and its password in the output.
      masked() (
          set -o pipefail
          secrets=("$DATABASE_URL")
          if [[ $DATABASE_URL =~ ^[a-z]+://[^:/@]*:([^@/]+)@ ]]; then
              secrets+=("${BASH_REMATCH[1]}" "$(printf %b "${BASH_REMATCH[1]//%/\\x}")")
          fi
          "$@" 2>&1 | LC_ALL=C sed -u -f <(printf '%s\n' "${secrets[@]}" | sed 's/[][\\/.*^$]/\\&/g; s|.*|s/&/[MASKED]/g|')
      )
      export -f masked
    - |
      # PR_MIGRATE is a program and not shell code, because GitLab expands other variables in it.
      lakebed_changes=$(pull-request-branch update "$CI_MERGE_REQUEST_IID" masked "${PR_MIGRATE:-true}") || exit
    - |
      DATABASE_URL=$(pull-request-branch url "$CI_MERGE_REQUEST_IID") || exit
      export DATABASE_URL
      unset LAKEBED_TOKEN
    - masked cat <<<"${lakebed_changes:-No schema changes.}" >schema-changes.txt
    # The log has a size limit, and control characters could hide parts of it.
    - head -c 100000 schema-changes.txt | tr -d '\000-\010\013-\037'
  script:
    - masked psql "$DATABASE_URL" -Xc 'select 1'
  artifacts:
    expose_as: Schema changes
    paths: [schema-changes.txt]
    when: always

# GitLab starts this job when the merge request is merged or closed. Its Git branch may be deleted by then.
lakebed-delete:
  extends: .lakebed
  needs: []
  when: manual
  allow_failure: true
  variables:
    GIT_STRATEGY: none
  environment:
    action: stop
  script:
    - pull-request-branch delete "$CI_MERGE_REQUEST_IID"
