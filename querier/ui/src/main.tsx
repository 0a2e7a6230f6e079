// The shell: navigation, tenant, theme and sign-in.

import { type ComponentType, render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { adopt, chosenTenant, HISTORY_KEY, pathTenant, type Session, TOKEN_KEY, useApi } from "./api";
import { Async, Card, Notice } from "./components";
import logo from "./logo.svg";
import { Blocks } from "./pages/blocks";
import { Cluster } from "./pages/cluster";
import { Deletions } from "./pages/deletions";
import { Overview } from "./pages/overview";
import { Rules } from "./pages/rules";
import { SendersPage } from "./pages/senders";
import { Tenants } from "./pages/tenants";
import { Usage } from "./pages/usage";
import { link, type Route, useRoute } from "./route";
import { TenantField } from "./tenant";
import { isLocal, setLocal } from "./time";
import "./style.css";

type Page = ComponentType<{ session: Session }>;

/** The editor and the charts are most of the code, so they load on demand. */
function LazyQuery() {
  const [loaded, setLoaded] = useState<{ Query?: ComponentType; error?: string }>({});
  useEffect(() => {
    import("./pages/query").then(setLoaded, () => setLoaded({ error: "The page did not load. Reload to try again." }));
  }, []);
  if (loaded.error) return <Notice tone="bad">{loaded.error}</Notice>;
  return loaded.Query ? <loaded.Query /> : <p class="empty loading">Loading…</p>;
}

const PAGES: Record<string, [title: string, view: Page]> = {
  overview: ["Overview", Overview],
  query: ["Query", LazyQuery],
  senders: ["Senders", SendersPage],
  tenants: ["Tenants", Tenants],
  usage: ["Usage", Usage],
  cluster: ["Cluster", Cluster],
  blocks: ["Blocks", Blocks],
  rules: ["Rules", Rules],
  deletions: ["Deletions", Deletions],
};

const THEME_KEY = "narthex.theme";
const systemTheme = () => (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
document.documentElement.dataset.theme = localStorage.getItem(THEME_KEY) ?? systemTheme();

function ThemeButton() {
  const [theme, setTheme] = useState(document.documentElement.dataset.theme);
  const other = theme === "dark" ? "light" : "dark";
  const toggle = () => {
    document.documentElement.dataset.theme = other;
    if (other === systemTheme()) localStorage.removeItem(THEME_KEY);
    else localStorage.setItem(THEME_KEY, other);
    setTheme(other);
  };
  return (
    <button type="button" onClick={toggle} title="Theme" aria-label={`Switch to the ${other} theme`}>
      <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
        <circle cx="8" cy="8" r="7" fill="none" />
        <path d="M8 1a7 7 0 0 1 0 14z" />
      </svg>
    </button>
  );
}

function signIn(token: string) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
  location.reload();
}

function signOut() {
  localStorage.removeItem(HISTORY_KEY);
  signIn("");
}

/** The browser asks for the password and remembers it. */
async function askForPassword() {
  await fetch("api/v1/status/session");
  signIn("");
}

function SignIn() {
  return (
    <Card title="Sign in">
      {sessionStorage.getItem(TOKEN_KEY) && <Notice tone="bad">The server did not accept this token.</Notice>}
      <p>A token is kept until this tab closes.</p>
      <form
        class="controls"
        onSubmit={(event) => {
          event.preventDefault();
          signIn(String(new FormData(event.currentTarget).get("token")).trim());
        }}
      >
        <label>
          Token <input name="token" type="password" size={40} autocomplete="off" />
        </label>
        <button type="submit" class="primary">
          Sign in
        </button>
        <button type="button" onClick={askForPassword}>
          Use a user name and password
        </button>
      </form>
    </Card>
  );
}

const tenantSet = (text: string) => [...new Set(text.split("|").map((id) => id.trim()))].sort().join("|");

function App() {
  const route = useRoute();
  const [session, setSession] = useState<Session>();
  const wanted = route.params.get("tenant") ?? "";
  // A page opens only after the server has said which tenant its requests will reach.
  const loaded = useApi<Session>("status/session", 0, pathTenant ? "" : wanted);
  const current = loaded.data === session ? session : undefined;
  const isOverridden = !!wanted && !!current?.namedTenant && tenantSet(wanted) !== tenantSet(current.namedTenant);
  useEffect(() => {
    if (!loaded.data) return;
    adopt(loaded.data);
    setSession(loaded.data);
  }, [loaded.data]);
  const pages = session?.pages.filter((page) => page in PAGES) ?? [];
  // Store gateways, compactors and query frontends open on their main page.
  const home = (!session?.hasViews && pages.find((page) => page !== "overview")) || pages[0];
  const name = route.page || home || "";
  // The menu of narrow screens closes when the route changes.
  const [menuAt, setMenuAt] = useState<Route>();
  const [local, showLocal] = useState(isLocal);
  const toggleZone = () => {
    setLocal(!local);
    showLocal(!local);
  };
  const [title, View] = (pages.includes(name) && PAGES[name]) || ["Narthex"];
  useEffect(() => {
    document.title = View ? `${title} · Narthex` : title;
  }, [title, View]);
  return (
    <>
      <button type="button" class="skip" onClick={() => document.querySelector("main")?.focus()}>
        Skip to content
      </button>
      <header class="top">
        <a class="brand" href={link("")} title={session && `Narthex ${session.version}`}>
          <img src={logo} alt="" width={24} height={24} /> Narthex
        </a>
        <span class="place muted">
          {View && title}
          {chosenTenant() && ` · ${chosenTenant()}`}
        </span>
        <button
          type="button"
          class="menu"
          aria-expanded={menuAt === route}
          onClick={() => setMenuAt(menuAt === route ? undefined : route)}
        >
          Menu
        </button>
        <nav aria-label="Pages">
          {pages.map((page) => (
            <a key={page} href={link(page)} aria-current={page === name ? "page" : undefined}>
              {PAGES[page]?.[0]}
            </a>
          ))}
        </nav>
        <div class="controls">
          {session && (pages.includes("query") || pages.includes("deletions")) && <TenantField session={session} />}
          {session?.selector && <code title="Your credential reads only these series">{session.selector}</code>}
          <button type="button" onClick={toggleZone} title={`Switch to ${local ? "UTC" : "local time"}`}>
            {local ? "Local" : "UTC"}
          </button>
          <ThemeButton />
          {session && sessionStorage.getItem(TOKEN_KEY) && (
            <button type="button" onClick={signOut}>
              Sign out
            </button>
          )}
        </div>
      </header>
      <main tabIndex={-1}>
        <h1 class="hidden">{title}</h1>
        {isOverridden && (
          <Notice tone="bad">
            Requests to this address reach tenant {current?.namedTenant}, not {wanted}.{" "}
            <a href={link(name, { ...Object.fromEntries(route.params), tenant: "" })}>
              Continue as {current?.namedTenant}
            </a>
          </Notice>
        )}
        {current && View && !isOverridden && <View key={name} session={current} />}
        {session && !View && (
          <Notice tone="warn">This process does not serve that page, or your credential lacks the role for it.</Notice>
        )}
        {!current && (loaded.error?.status === 401 ? <SignIn /> : <Async of={loaded}>{() => null}</Async>)}
      </main>
    </>
  );
}

render(<App />, document.getElementById("app") as HTMLElement);
