"""The program behind `tools/site`. Except for the site generator, which it runs, it needs only the standard library."""

import argparse
import contextlib
import functools
import json
import shutil
import subprocess
import sys
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from . import metrics, options, pages
from .common import ROOT, ManualError, Program

HERE = Path(__file__).parent
SITE = ROOT / "target/site"
TOOLS = ROOT / "target/site-tools"


def write_markdown(program: Program, destination: Path) -> None:
    shutil.copytree(ROOT / "docs", destination, dirs_exist_ok=True)
    for path in (ROOT / "docs").rglob("*.md"):
        (destination / path.relative_to(ROOT / "docs")).write_text(pages.expand(path.relative_to(ROOT), program))


def build_site(program: Program) -> None:
    shutil.rmtree(SITE, ignore_errors=True)
    source = SITE / "pages"
    assets = source / "assets"
    assets.mkdir(parents=True)
    shutil.copy(HERE / "site.css", assets)
    shutil.copy(ROOT / "console/web/src/icon.svg", assets)
    has_mermaid = (TOOLS / "mermaid.min.js").exists()
    if has_mermaid:
        shutil.copy(TOOLS / "mermaid.min.js", assets)

    navigation, listed_pages = pages.navigation()
    for page in listed_pages:
        text = pages.adapt_blocks(pages.adapt_links(page, pages.expand(page, program), listed_pages, source))
        # The theme would otherwise load Mermaid from a third party.
        if not has_mermaid:
            text = text.replace("```mermaid\n", "```text\n")
        elif "```mermaid\n" in text:
            text += f'\n<script src="{"../" * len(page.parent.parts)}assets/mermaid.min.js"></script>\n'
        (source / page).parent.mkdir(parents=True, exist_ok=True)
        (source / page).write_text(text)
    options.check_all_sections_shown()
    metrics.check_alerts_and_dashboards()

    # JSON is YAML.
    (SITE / "site.yml").write_text(f"{(HERE / 'site.yml').read_text()}nav: {json.dumps(navigation)}\n")
    result = subprocess.run([TOOLS / "bin/zensical", "build", "--strict", "--config-file", "site.yml"], cwd=SITE, capture_output=True, text=True)
    if result.returncode != 0:
        output = result.stdout + result.stderr
        # In strict mode, a traceback follows the warnings and says nothing more.
        if "Aborted because --strict" in output:
            output = output.partition("Traceback (most recent call last)")[0]
        raise ManualError(f"Zensical failed. Line numbers are those of the copies in {source.relative_to(ROOT)}.\n{output}")
    print(f"built {len(listed_pages)} pages in {(SITE / 'html').relative_to(ROOT)}")


def serve(port: int) -> None:
    handler = functools.partial(SimpleHTTPRequestHandler, directory=str(SITE / "html"))
    with ThreadingHTTPServer(("127.0.0.1", port), handler) as server, contextlib.suppress(KeyboardInterrupt):
        print(f"serving at http://127.0.0.1:{server.server_port}/ until Ctrl-C", flush=True)
        server.serve_forever()


def main() -> None:
    parser = argparse.ArgumentParser(prog="tools/site", description="Builds the documentation site in target/site/html. Fails on a broken link or anchor.")
    parser.add_argument("--tenfour", type=Path, default=ROOT / "target/debug/tenfour", metavar="PROGRAM", help="default: target/debug/tenfour")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--serve", type=int, nargs="?", const=8000, metavar="PORT", help="then serve it on this machine, by default at port 8000")
    mode.add_argument("--markdown", type=Path, metavar="DIR", help="only copy docs/ to DIR, with the references filled in")
    arguments = parser.parse_args()
    if not arguments.tenfour.is_file():
        parser.error(f"{arguments.tenfour} does not exist: run `cargo build`, or name the binary with --tenfour")
    program = Program(arguments.tenfour)
    try:
        if arguments.markdown:
            write_markdown(program, arguments.markdown)
            return
        if subprocess.run([ROOT / "tools/check/install", "site-tools"]).returncode != 0:
            raise ManualError("failed to install the site generator")
        build_site(program)
        if arguments.serve is not None:
            serve(arguments.serve)
    except (ManualError, OSError) as error:
        sys.exit(f"tools/site: {error}")


main()
