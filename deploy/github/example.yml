# Copy this file to .github/workflows/; see docs/use/pull-requests.md.
name: Database branch

on:
  pull_request:
    types: [opened, reopened, synchronize, closed]

permissions:
  contents: read

# A reset would end the sessions of an earlier run.
concurrency: lakebed-pr-${{ github.event.pull_request.number }}

jobs:
  branch:
    # Forks get no secrets.
    if: github.event.pull_request.head.repo.full_name == github.repository
    # The runner needs lakebed, psql and pg_dump, and must reach the tier.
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
          migrate: ./migrate
      - if: github.event.action != 'closed'
        env:
          DATABASE_URL: ${{ steps.database.outputs.url }}
        run: ./run-tests
