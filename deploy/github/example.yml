# Copy this file to .github/workflows/; see docs/use/pull-requests.md.
name: Database branch

on:
  pull_request:
    types: [opened, reopened, synchronize]
  # A pull request with conflicts starts no pull_request run. This event checks out your own code; never give checkout a `ref`.
  pull_request_target:
    types: [closed]

permissions:
  contents: read

# A reset would end the sessions of an earlier run.
concurrency: lakebed-pr-${{ github.event.pull_request.number }}

jobs:
  branch:
    # Forks and Dependabot get no secrets.
    if: github.event.pull_request.head.repo.full_name == github.repository && github.event.pull_request.user.login != 'dependabot[bot]'
    # The runner needs curl, jq, psql and pg_dump, and must reach the tier.
    runs-on: self-hosted
    steps:
      - uses: actions/checkout@v5
      - id: database
        uses: ./deploy/github
        with:
          action: ${{ github.event.action == 'closed' && 'delete' || 'update' }}
          connect: ${{ vars.LAKEBED_CONNECT }}
          ca: ${{ vars.LAKEBED_CA }}
          token: ${{ secrets.LAKEBED_TOKEN }}
          parent: ${{ vars.PR_PARENT }}
          database: shop
          migrate: ./migrate
      - if: github.event.action != 'closed'
        env:
          DATABASE_URL: ${{ steps.database.outputs.url }}
        run: ./run-tests
