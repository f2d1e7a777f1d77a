# PyPI trusts this file's name and the environment "pypi". RELEASING.md has the setup.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

env:
  PIP_DISABLE_PIP_VERSION_CHECK: "1"

# Actions follow their major version tags. The jobs that may publish run no code of this repository.
jobs:
  package:
    name: build and test the package
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: check the tag, and make the README's links absolute
        run: python3 -m tests.tooling.release "$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
      - run: make dist
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: build/dist
          if-no-files-found: error

  manual:
    name: build the manual
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make docs
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/docs/html
          retention-days: 30 # the default of one day can expire while "publish" awaits approval

  publish:
    name: upload to PyPI
    needs: [package, manual] # an upload is permanent, so everything must build first
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write # trusted publishing
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1

  deploy:
    name: deploy the manual
    needs: publish
    runs-on: ubuntu-24.04
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    permissions:
      id-token: write # proves to GitHub Pages where the deployment comes from
      pages: write
    steps:
      - uses: actions/deploy-pages@v5
        id: deployment
