// The shell: navigation, tenant, theme and sign-in.

import { type ComponentType, render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { adopt, chosenTenant, pathTenant, type Session, TOKEN_KEY, useApi } from "./api";
import { Async, Card, Field, Notice } from "./components";
import logo from "./logo.svg";
import { Blocks } from "./pages/blocks";
import { Cluster } from "./pages/cluster";
import { Overview } from "./pages/overview";
import { Rules } from "./pages/rules";
import { SendersPage } from "./pages/senders";
import { Tenants } from "./pages/tenants";
import { link, setParams, useRoute } from "./route";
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
  cluster: ["Cluster", Cluster],
  blocks: ["Blocks", Blocks],
  rules: ["Rules", Rules],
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
    <button type="button" onClick={toggle} aria-label={`Switch to the ${other} theme`}>
      {other === "dark" ? "Dark" : "Light"}
    </button>
  );
}

function signIn(token: string) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
  location.reload();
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

function TenantField({ session }: { session: Session }) {
  const fixed = pathTenant ?? (session.tenants?.length === 1 ? session.tenants[0] : undefined);
  if (fixed) return <span class="muted">Tenant {fixed}</span>;
  return (
    <>
      <Field
        label="Tenant"
        size={14}
        list="tenants"
        value={chosenTenant()}
        placeholder={session.defaultTenant}
        onCommit={(tenant) => setParams({ tenant })}
      />
      <datalist id="tenants">
        {session.tenants?.map((tenant) => (
          <option key={tenant} value={tenant} />
        ))}
      </datalist>
    </>
  );
}

function App() {
  const route = useRoute();
  const [session, setSession] = useState<Session>();
  const loaded = useApi<Session>(!session && "status/session");
  useEffect(() => {
    if (!loaded.data) return;
    adopt(loaded.data);
    setSession(loaded.data);
  }, [loaded.data]);
  const pages = session?.pages.filter((page) => page in PAGES) ?? [];
  const name = route.page || pages[0] || "";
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
        <nav aria-label="Pages">
          {pages.map((page) => (
            <a key={page} href={link(page)} aria-current={page === name ? "page" : undefined}>
              {PAGES[page]?.[0]}
            </a>
          ))}
        </nav>
        <div class="controls">
          {session && pages.includes("query") && <TenantField session={session} />}
          <ThemeButton />
          {session && sessionStorage.getItem(TOKEN_KEY) && (
            <button type="button" onClick={() => signIn("")}>
              Sign out
            </button>
          )}
        </div>
      </header>
      <main tabIndex={-1}>
        <h1 class="hidden">{title}</h1>
        {session && View && <View key={name} session={session} />}
        {session && !View && (
          <Notice tone="warn">This process does not serve that page, or your credential lacks the role for it.</Notice>
        )}
        {!session && (loaded.error?.status === 401 ? <SignIn /> : <Async of={loaded}>{() => null}</Async>)}
      </main>
    </>
  );
}

render(<App />, document.getElementById("app") as HTMLElement);
