"""Uses the console in headless Chromium. Every test also fails on a script error, a CSP violation or a foreign request."""

import base64
import json
import os
import re
import shlex
import subprocess
import unittest
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Browser, Locator, expect, sync_playwright

from cluster import TIMEOUT, Cluster

# Two of them are equal as JavaScript numbers.
NODES = [7, 2**63 - 2, 2**63 - 1]
# The browser resolves it to loopback, as after DNS rebinding.
FOREIGN_HOST = "rebound.test"
MARKUP = "\"'><img src=x onerror=alert(1)><script>alert(2)</script>"
DEPOSIT_CBOR = base64.b64encode(b"\xa1\x69Deposited\xa1\x65cents\x19\x04\xd2").decode()


class Console(unittest.TestCase):
    browser: Browser
    cluster: Cluster

    @classmethod
    def setUpClass(cls) -> None:
        expect.set_options(timeout=TIMEOUT * 1000)
        arguments = ["--no-proxy-server", f"--host-resolver-rules=MAP {FOREIGN_HOST} 127.0.0.1"]
        arguments += ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"]
        playwright = cls.enterClassContext(sync_playwright())
        cls.browser = cls.enterClassContext(playwright.chromium.launch(executable_path=os.environ["CHROMIUM"], args=arguments))

    def setUp(self) -> None:
        self.problems: list[str] = []
        self.origins: set[str] = set()
        self.requests: list[str] = []
        self.new_page()

    def new_page(self, **options: Any) -> None:
        # The certificate's authority exists only in the test.
        permissions = ["clipboard-read", "clipboard-write"]
        context = self.browser.new_context(ignore_https_errors=True, permissions=permissions, **options)
        self.page = self.enterContext(context).new_page()
        self.page.set_default_timeout(TIMEOUT * 1000)
        self.page.expose_function("report", lambda problem: self.problems.append(problem))
        self.page.add_init_script("addEventListener('securitypolicyviolation', (event) => report(event.violatedDirective))")
        self.page.on("pageerror", lambda error: self.problems.append(str(error)))
        self.page.on("dialog", lambda dialog: (self.problems.append(f"dialog: {dialog.message}"), dialog.dismiss()))
        self.page.on("request", lambda request: self.requests.append(request.url))

    def tearDown(self) -> None:
        self.assertEqual(self.problems, [])
        self.assertEqual({urlsplit(url).netloc for url in self.requests}, self.origins)

    def open(self, path: str, node: int = NODES[0], host: str = "127.0.0.1", scheme: str = "http") -> int:
        origin = self.cluster.addresses[node]["http"].replace("127.0.0.1", host)
        self.origins.add(origin)
        response = self.page.goto(f"{scheme}://{origin}/{path}")
        assert response is not None
        return response.status

    def append(self, persistence_id: str, *arguments: str) -> None:
        self.cluster.cairn("journal", "append", persistence_id, *arguments)

    def open_journal(self, persistence_id: str) -> None:
        """Searches for it, until this replica has it."""
        self.open(f"journals?key={self.cluster.console_key(NODES[0])}")
        self.page.get_by_label("Persistence id").fill(f" {persistence_id[1:]} ")
        link = self.page.get_by_role("link", name=persistence_id, exact=True)
        for _ in range(TIMEOUT * 5):
            with self.page.expect_navigation():
                self.page.get_by_role("button", name="Search").click()
            if link.count():
                break
            self.page.wait_for_timeout(200)
        link.click()
        expect(self.page.locator("h1")).to_have_text(persistence_id)

    @property
    def events(self) -> Locator:
        return self.page.locator("details.event")


class Journals(Console):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        cls.cluster = cls.enterClassContext(Cluster(NODES))
        cls.cluster.start(shards=2)

    def test_journal_is_found_and_its_cbor_event_is_decoded(self) -> None:
        self.append("account|../Zoë ?#&1", "--base64", DEPOSIT_CBOR, "--manifest", "deposited", "--tag", "bank")
        self.open_journal("account|../Zoë ?#&1")
        self.events.locator("summary").click()
        expect(self.events.locator("pre")).to_have_text('{ "Deposited": { "cents": 1234 } }')
        expect(self.events.locator(".format")).to_have_text("CBOR")
        self.page.get_by_role("link", name="bank").click()
        expect(self.events.locator(".sequence")).to_have_text("account|../Zoë ?#&1 #1")

    def test_new_events_arrive_unless_paused_and_the_list_is_bounded(self) -> None:
        self.append("tail", "first")
        self.open_journal("tail")
        self.append("tail", "second")
        expect(self.events.locator(".preview")).to_have_text(["second", "first"])
        expect(self.page.get_by_role("link", name="Older")).to_be_hidden()

        self.page.get_by_role("button", name="Live").click()
        self.append("tail", "third")
        expect(self.page.locator("#facts dd").first).to_have_text("3")
        expect(self.page.locator("#news")).to_have_text("New events, up to 3")
        self.assertEqual(self.events.count(), 2)
        self.page.get_by_role("button", name="Paused").click()
        expect(self.events).to_have_count(3)

        for highest in range(23, 104, 20):
            self.append("tail", "--atomic", *["more"] * 20)
            expect(self.events.first).to_have_attribute("data-number", str(highest))
        expect(self.events.locator(".sequence")).to_have_text([str(number) for number in range(103, 3, -1)])
        expect(self.page.get_by_role("link", name="Older")).to_have_attribute("href", re.compile("to=3$"))

        # A burst replaces the list, and leaves no gap in it.
        self.append("tail", "--atomic", *["burst"] * 97)
        expect(self.events.locator(".sequence")).to_have_text([str(number) for number in range(200, 175, -1)])
        self.cluster.cairn("journal", "delete-to", "tail", "198", "--permanent")
        expect(self.events.locator(".sequence")).to_have_text(["200", "199"])
        expect(self.page.get_by_role("link", name="Older")).to_be_hidden()

    def test_markup_stays_text(self) -> None:
        as_json = '{"<b>": "</code><img src=x onerror=alert(3)>"}'
        self.append(MARKUP, MARKUP, "--manifest", MARKUP, "--tag", MARKUP)
        self.open_journal(MARKUP)
        self.append(MARKUP, MARKUP, as_json)
        expect(self.events.locator(".preview")).to_have_text([as_json.replace(": ", ":"), MARKUP, MARKUP])
        expect(self.page.locator("main").locator("img, script, b")).to_have_count(0)
        self.events.last.locator("summary").click()
        self.events.last.get_by_role("link", name=MARKUP).click()
        expect(self.page.get_by_label("Tag", exact=True)).to_have_value(MARKUP)
        expect(self.events.locator(".manifest")).to_have_text(MARKUP)
        expect(self.page.locator("main").locator("img, script")).to_have_count(0)

    def test_key_is_asked_for_and_does_not_stay_in_the_address(self) -> None:
        self.append("hidden", "private")
        self.open_journal("hidden")
        self.assertEqual(self.open("", host=FOREIGN_HOST), 401)
        expect(self.page.locator(".node")).to_have_count(0)
        self.page.context.clear_cookies()
        self.assertEqual(self.open("journal?id=hidden"), 401)
        self.assertNotIn("private", self.page.content())
        key = (self.cluster.directory / self.page.locator(".path").inner_text()).read_text().strip()
        self.page.get_by_label("Key").fill(key)
        self.page.keyboard.press("Enter")
        expect(self.events.locator(".preview")).to_have_text(["private"])
        self.open(f"?key={key}")
        self.assertEqual(urlsplit(self.page.url).query, "")

    def test_link_from_another_site_keeps_the_session(self) -> None:
        self.append("linked", "private")
        self.open_journal("linked")
        target = self.page.url
        self.open("livez", host=FOREIGN_HOST)
        self.page.set_content(f'<a href="{target}">link</a>')
        self.page.get_by_role("link").click()
        expect(self.events.locator(".preview")).to_have_text(["private"])

    def test_place_in_a_busy_journal_is_kept(self) -> None:
        self.append("busy", "first", "wanted", "--tag", "busy")
        self.open_journal("busy")
        marked = self.page.locator(".event[aria-current][open] .preview")
        summary = self.page.locator("[data-number='2'] summary")
        summary.click()
        expect(self.page.locator("#live")).to_have_text("Paused")
        self.append("busy", "third")
        expect(self.page.get_by_role("link", name="New events, up to 3")).to_be_visible()
        summary.click()
        expect(self.events).to_have_count(3)
        expect(self.page.locator("#news")).to_be_hidden()

        summary.click()
        self.append("busy", "--atomic", *["more"] * 1300)
        expect(self.page.get_by_role("link", name="New events, up to 1,303")).to_be_visible()
        self.page.get_by_role("link", name="Open event").click()
        expect(self.page.locator("h1")).to_have_text("Event 2")
        self.page.go_back()
        expect(marked).to_have_text("wanted")
        expect(marked).to_be_in_viewport()

        self.page.get_by_label("Go to sequence number").fill("1,234")
        self.page.keyboard.press("Enter")
        expect(self.page.locator(".event[aria-current] .sequence")).to_have_text("1234")
        self.open("tags?tag=busy")
        self.events.first.locator("summary").click()
        self.page.get_by_role("link", name="Show in journal").click()
        expect(marked).to_have_text("first")

    def test_payload_is_copied_whole_or_the_button_says_otherwise(self) -> None:
        value = [f"café {number}" for number in range(2000)]
        self.append("copied", json.dumps(value), "two\r\nlines")
        self.cluster.cairn("journal", "append", "copied", text="x" * 200_000)
        self.open_journal("copied")

        def copy(scope: Locator, confirmation: str) -> str:
            scope.locator(".copy").click()
            expect(scope.locator(".copy")).to_have_text(confirmation)
            return self.page.evaluate("navigator.clipboard.readText()")

        expect(self.events).to_have_count(3)
        for summary in self.page.locator("summary").all():
            summary.click()
        self.assertEqual(json.loads(copy(self.events.nth(2), "Copied")), value)
        self.assertEqual(copy(self.events.nth(1), "Copied"), "two\r\nlines")
        copy(self.events.nth(0), "Only the start was copied")
        self.open("event?id=copied&number=1")
        expect(self.page.locator("pre")).to_contain_text("café 1999")
        self.assertTrue(self.page.locator("pre").evaluate("pre => pre.scrollHeight <= pre.clientHeight"))

    def test_storage_shows_the_largest_first_and_counts_again(self) -> None:
        self.cluster.cairn("journal", "append", f"{MARKUP}|large", "--tag", f"{MARKUP}!", text="x" * 1_000_000)
        self.open_journal(f"{MARKUP}|large")
        self.page.get_by_role("link", name="Storage").click()
        self.page.get_by_role("link", name="Count again").click()
        first = self.page.locator("#groups tbody tr").first
        expect(first.locator("td").first).to_have_text(MARKUP)
        expect(first.locator("td").nth(3)).to_have_text("1")
        self.assertEqual(first.locator("progress").evaluate("bar => bar.position"), 1)
        expect(self.page.locator("main").locator("img, script")).to_have_count(0)

        self.append(f"{MARKUP}|large", "more")
        self.open_journal(f"{MARKUP}|large")
        expect(self.events).to_have_count(2)
        self.page.get_by_role("link", name="Storage").click()
        self.page.get_by_role("link", name="Count again").click()
        expect(first.locator("td").nth(3)).to_have_text("2")
        self.page.get_by_role("link", name="Tag", exact=True).click()
        expect(self.page.locator("#groups th").first).to_have_text("Tag")
        expect(first.locator("td").first).to_have_text(f"{MARKUP}!")
        self.page.locator("#largest a").first.click()
        expect(self.page.locator("h1")).to_have_text(f"{MARKUP}|large")

    def test_audit_entry_leads_to_its_repaired_journal(self) -> None:
        self.append("repaired|1", "bad")
        self.cluster.cairn("journal", "replace", "repaired|1", "1", "--text", "good", "--reason", MARKUP)
        # This event follows the repair in its shard, so a replica that has it has both.
        self.append("repaired|1", "later")
        self.open_journal("repaired|1")
        expect(self.events.locator(".preview")).to_have_text(["later", "good"])
        self.page.get_by_role("link", name="Audit", exact=True).click()
        cells = self.page.locator("#audit tbody tr", has_text="journal replace").locator("td")
        expect(cells).to_contain_text(["journal replace", "repaired|1", "event 1: payload", MARKUP])
        expect(self.page.locator("main").locator("img, script")).to_have_count(0)
        cells.get_by_role("link", name="event 1").click()
        expect(self.page.locator(".title")).to_have_text("Event 1Replaced")

    def test_repairs_reach_an_open_page_whose_commands_undo_them(self) -> None:
        name = "-it's $(live)"
        self.cluster.cairn("journal", "append", "--", name, "first", "private", "twice")
        self.open_journal(name)
        contents = self.events.locator(".content")
        expect(contents).to_have_text(["twice", "private", "first"])
        self.cluster.cairn("journal", "replace", "--text", "redacted", "--", name, "2")
        self.cluster.cairn("journal", "skip", "--", name, "3")
        self.cluster.cairn("journal", "delete-to", "--", name, "1")
        expect(contents).to_have_text(["Skippedtwice", "Replacedredacted", "Deletedfirst"])
        self.assertNotIn("private", self.page.content())

        # An open event pauses the tail, but is kept true.
        self.events.nth(1).locator("summary").click()
        expect(self.page.locator("#live")).to_have_text("Paused")
        for command in self.page.locator(".note code").all_text_contents():
            script = f'cairn() {{ "$CAIRN" "$@"; }}; {command}'
            variables = self.cluster.variables | {"CAIRN": os.environ["CAIRN"]}
            subprocess.run(["sh", "-c", script], check=True, cwd=self.cluster.directory, env=variables, capture_output=True)
        expect(contents).to_have_text(["twice", "Replacedprivate", "first"])
        expect(self.page.locator(".event[aria-current][open] pre")).to_have_text("private")

    def test_address_wins_over_a_time_and_a_mistyped_time_can_be_corrected(self) -> None:
        self.append("timed", "first", "second")
        self.open_journal("timed")
        expect(self.events).to_have_count(2)
        field, marked = self.page.get_by_label("Go to time"), self.page.locator(".event[aria-current] .preview")
        field.fill("2020-13-01")
        self.page.keyboard.press("Enter")
        expect(self.page.locator("#mistake")).to_contain_text("2020-13-01")
        expect(field).to_have_value("2020-13-01")
        field.fill("2020-12-01")
        self.page.keyboard.press("Enter")
        expect(marked).to_have_text("first")
        self.events.first.locator("summary").click()
        expect(self.page).to_have_url(re.compile(r"\?id=timed&at=2$"))
        self.page.reload()
        expect(marked).to_have_text("second")

    def test_chart_has_round_ticks_and_distinct_names_and_returns_to_the_present(self) -> None:
        self.new_page(has_touch=True)
        self.open(f"tags?key={self.cluster.console_key(NODES[0])}")
        self.page.add_script_tag(url="assets/uplot.js")
        self.page.add_style_tag(url="assets/uplot.css")
        ticks = self.page.evaluate("""async () => {
            const { Chart, TIME } = await import("./assets/chart.js");
            document.querySelector("main").innerHTML = '<figure id="lag"><div class="reading"></div><div class="plot"></div>';
            const chart = new Chart("lag", TIME);
            for (const [seconds, lag] of [[0, 5], [30, 200]]) {
                chart.add(seconds, new Map([["billing-20250331", lag], ["billing-20260331", 0]]));
            }
            await new Promise(requestAnimationFrame);
            return chart.plot.axes[1]._values;
        }""")
        self.assertEqual(ticks, ["0 min", "1 min", "2 min", "3 min"])
        expect(self.page.locator(".reading span")).to_have_text(["billing-20250331", "billing-20260331"])
        self.page.locator(".u-over").tap(position={"x": 5, "y": 20})
        for reading in ["5 s", "3 min 20 s"]:
            expect(self.page.locator(".reading b").first).to_have_text(reading)

    def test_pages_fit_a_phone(self) -> None:
        long = "x" * 300
        self.append(long, long, "--manifest", long, "--tag", long[:200])
        self.cluster.cairn("journal", "replace", long, "1", "--text", "y" * 300, "--reason", long[:200])
        self.page.set_viewport_size({"width": 320, "height": 800})
        self.open_journal(long)
        self.cluster.cairn("consumer", "create", long[:128], "--prefix", long)
        paths = ["", "journals", f"journal?id={long}", f"event?id={long}&number=1&hex=true", f"tags?tag={long[:200]}"]
        for path in [*paths, "storage", "audit", "consumers", f"consumers?group={long[:128]}"]:
            self.assertEqual(self.open(path), 200)
            for summary in self.page.locator("summary").all():
                summary.click()
            self.assertLessEqual(self.page.evaluate("document.documentElement.scrollWidth"), 320, path)
            for table in self.page.locator(".stacked").all():
                self.assertTrue(table.evaluate("table => table.scrollWidth <= table.clientWidth"), path)
        expect(self.page.locator("#groups .tag")).to_be_visible()
        self.page.set_viewport_size({"width": 390, "height": 800})
        self.open("")
        expect(self.page.locator("#shards tbody tr").last).to_be_in_viewport()
        self.assertEqual(self.open("no/such/page"), 404)
        self.page.get_by_role("link", name="All journals").click()
        expect(self.page.locator("h1")).to_have_text("Journals")


class Consumers(Console):
    def test_lag_is_charted_and_a_parked_id_leads_to_its_event(self) -> None:
        cluster = self.cluster = self.enterContext(Cluster(NODES))
        cluster.start(shards=2)
        self.assertEqual(self.open("consumers"), 401)
        self.open(f"consumers?key={cluster.console_key(NODES[0])}")
        expect(self.page.get_by_text("No consumer group")).to_be_visible()

        cluster.cairn("consumer", "create", "billing", "--tag", MARKUP, "--attempts", "1")
        self.append(MARKUP, "poison", "--tag", MARKUP)
        self.append("order|1", "placed", "paid", "--tag", MARKUP)
        row = self.page.locator("[data-group='billing']")
        expect(row.locator(".pill")).to_have_text("No members")
        expect(row.locator(".lag-events")).to_have_text("3")
        expect(self.page.locator("#lag-events .reading b")).to_have_text(["3"])
        expect(self.page.locator("#lag-time .reading b")).to_have_text([re.compile("^[1-9].* s$")])
        expect(self.page.locator(".plot canvas")).to_have_count(2)

        row.get_by_role("link").click()
        command = [os.environ["CAIRN"], "consumer", "run", "billing", "--", "sh", "-c", "! grep -q poison"]
        member = self.enterContext(subprocess.Popen(command, env=cluster.variables, stderr=subprocess.DEVNULL))
        self.addCleanup(member.kill)
        # An id is parked only while others succeed.
        for _ in range(TIMEOUT):
            self.append("order|2", "placed", "--tag", MARKUP)
            self.page.wait_for_timeout(1000)
            if row.locator(".parked").all_inner_texts() == ["1"]:
                break
        expect(row.locator(".parked")).to_have_text("1")
        commands = self.page.locator(".advice code")
        remedies = ["cairn consumer retry billing", re.compile("^cairn consumer skip --number 1 billing ")]
        expect(commands).to_have_text(remedies)
        self.assertEqual(shlex.split(commands.last.inner_text())[-1], MARKUP)
        expect(self.page.locator("#lag-events .reading b")).to_have_text(["0"])
        expect(self.page.locator("#members td").nth(1)).to_have_text("1,024")
        expect(self.page.locator("#blocked td").first).to_have_text(MARKUP)
        expect(self.page.locator("main").locator("img, script")).to_have_count(0)
        self.page.set_viewport_size({"width": 390, "height": 800})
        self.assertGreater(self.page.locator("#blocked td").last.evaluate("cell => cell.clientWidth"), 300)
        self.page.locator("#blocked").get_by_role("link").click()
        expect(self.page.locator("pre")).to_have_text("poison")

        self.page.go_back()
        cluster.cairn("consumer", "pause", "billing")
        expect(row.locator(".pill")).to_have_text("Paused")
        expect(self.page.locator(".advice").first).to_contain_text("An operator has paused the group.")
        expect(commands).to_have_text(["cairn consumer resume billing", *remedies])
        self.assertLessEqual(self.page.evaluate("document.documentElement.scrollWidth"), 390)
        cluster.cairn("consumer", "resume", "billing")
        expect(commands).to_have_text(remedies)

        cluster.cairn("consumer", "rm", "billing")
        expect(self.page.get_by_text("No consumer group has this name")).to_be_visible()
        expect(row).to_have_count(0)


class Failures(Console):
    def test_follower_draws_the_charts_and_marks_killed_nodes(self) -> None:
        self.cluster = self.enterContext(Cluster(NODES))
        self.cluster.start(shards=1)
        [leader] = self.cluster.leaders()
        survivor, victim = (node for node in NODES if node != leader)
        self.open("", survivor)
        states = {node: self.page.locator(f"[data-node='{node}'] .pill") for node in NODES}
        expect(self.page.locator(".node .pill")).to_have_text(["Ready"] * 3)

        # Only the leader measures append latency.
        readings = self.page.locator(".reading b")
        for _ in range(TIMEOUT * 5):
            self.append("load", "event")
            if len(values := readings.all_inner_texts()) == 6 and not {"0", "–"} & set(values):
                break
            self.page.wait_for_timeout(200)
        else:
            self.fail(f"the charts show {values}")
        expect(self.page.locator(".plot canvas")).to_have_count(3)

        self.cluster.kill(victim)
        expect(states[victim]).to_have_text("Unreachable")
        expect(states[survivor]).to_have_text("Ready")
        expect(self.page.locator("#alarms")).to_contain_text(f"Node {victim} is unreachable.")
        self.cluster.start_node(victim)
        expect(states[victim]).to_have_text("Ready")
        self.cluster.kill(survivor)
        expect(self.page.get_by_text("This page is out of date.")).to_be_visible()
        expect(self.page.locator("#health .pill, .node .pill")).to_have_text(["Unknown"] * 4)
        self.cluster.start_node(survivor)
        expect(self.page.locator("#health .pill")).to_have_text("Healthy")

    def test_states_change_while_text_is_selected(self) -> None:
        self.cluster = self.enterContext(Cluster(NODES))
        self.cluster.start(shards=1)
        self.open("")
        card = self.page.locator(f"[data-node='{NODES[1]}']")
        expect(card.locator(".pill")).to_have_text("Ready")
        card.locator("dd").first.select_text()
        self.cluster.kill(NODES[1])
        expect(card.locator(".pill.critical")).to_have_text("Unreachable")
        expect(card).to_have_class(re.compile("critical"))
        self.assertEqual(self.page.evaluate("getSelection().toString()"), self.cluster.addresses[NODES[1]]["client"])
        self.page.keyboard.press("Control+a")
        self.cluster.kill(NODES[2])
        expect(self.page.locator("#health .pill.critical")).to_have_text("Unavailable")


class AccessControl(Console):
    def test_token_is_asked_for_and_obeyed_until_it_is_revoked(self) -> None:
        cluster = self.cluster = self.enterContext(Cluster(NODES[:1]))
        cluster.cairn("certs", "ca")
        cluster.cairn("certs", "node", "node", "--host", "127.0.0.1")
        writer = cluster.cairn("auth", "token", "writer", "--token-file", "writer", "--write", "order|", "--write", "invoice|")
        reader = cluster.cairn("auth", "token", "reader", "--token-file", "reader", "--read", "order|")
        token = (cluster.directory / "reader").read_text().strip()
        (cluster.directory / "auth.toml").write_text(writer + reader)
        cluster.variables |= {"CAIRN_TLS_CA": "certs/ca.crt", "CAIRN_TOKEN_FILE": "writer"}
        cluster.start(1, 'tls = { cert_file = "certs/node.crt", key_file = "certs/node.key" }\nauth.file = "auth.toml"')
        self.append("order|1", "placed")
        self.append("invoice|1", "private")

        self.assertEqual(self.open("journal?id=order%7C1", scheme="https"), 401)
        self.assertNotIn("placed", self.page.content())
        self.page.get_by_label("Token").fill("wrong")
        self.page.keyboard.press("Enter")
        expect(self.page.locator(".dialog .alarm")).to_contain_text("unknown or was revoked")
        self.page.get_by_label("Token").fill(token)
        self.page.keyboard.press("Enter")
        expect(self.events.locator(".preview")).to_have_text(["placed"])
        [cookie] = self.page.context.cookies()
        self.assertEqual((cookie["httpOnly"], cookie["secure"], cookie["sameSite"]), (True, True, "Lax"))
        self.assertNotIn(token, " ".join([cookie["value"], *self.requests]))

        self.assertEqual(self.open("journal?id=invoice%7C1", scheme="https"), 403)
        self.assertNotIn("private", self.page.content())
        self.page.get_by_role("link", name="order|", exact=True).click()
        expect(self.page.locator("#journals a")).to_have_text(["order|1"])
        self.page.get_by_role("link", name="order|1").click()
        expect(self.events).to_have_count(1)

        (cluster.directory / "auth.toml").write_text(writer)
        expect(self.page.get_by_label("Token")).to_be_visible()
        self.assertNotIn("placed", self.page.content())
        self.assertEqual(self.page.context.cookies(), [])

    def test_certificate_signs_in_on_every_page_with_its_own_grants(self) -> None:
        cluster = self.cluster = self.enterContext(Cluster(NODES[:1]))
        cluster.cairn("certs", "ca")
        cluster.cairn("certs", "node", "node", "--host", "127.0.0.1")
        grants = {"operator": 'roles = ["admin"]\nwrite = [""]', "support": 'read = ["order|"]'}
        for name in [*grants, "unlisted"]:
            cluster.cairn("certs", "client", name)
        entries = [f'[principals.{name}]\ncertificates = ["{name}"]\n{text}\n' for name, text in grants.items()]
        (cluster.directory / "auth.toml").write_text("".join(entries))
        files = {"CA": "ca.crt", "CERT": "operator.crt", "KEY": "operator.key"}
        cluster.variables |= {f"CAIRN_TLS_{name}": f"certs/{file}" for name, file in files.items()}
        tls = 'cert_file = "certs/node.crt", key_file = "certs/node.key", client_ca_file = "certs/ca.crt"'
        cluster.start(1, f'tls = {{ {tls} }}\nauth.file = "auth.toml"')
        self.append("order|1", "placed")
        self.append("invoice|1", "private")
        cluster.cairn("consumer", "create", "billing")
        cluster.cairn("journal", "skip", "invoice|1", "1")

        for name, pages in {
            "operator": {"storage": (200, "2 events"), "audit": (200, "journal skip"), "consumers": (200, "billing")},
            "support": {"storage": (200, "1 event "), "audit": (403, "the role admin"), "consumers": (200, "that you may see")},
            "unlisted": dict.fromkeys(["storage", "audit", "consumers"], (401, "Sign in")),
        }.items():
            stem, origin = cluster.directory / "certs" / name, f"https://{cluster.addresses[NODES[0]]['http']}"
            self.new_page(client_certificates=[{"origin": origin, "certPath": f"{stem}.crt", "keyPath": f"{stem}.key"}])
            for path, (status, text) in pages.items():
                self.assertEqual(self.open(path, scheme="https"), status, (name, path))
                expect(self.page.locator("main")).to_contain_text(text)
                expect(self.page.locator(".principal")).to_have_text([name] if name in grants else [])
