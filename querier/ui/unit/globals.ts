// The little of a browser that modules need while they load. Import this first.

process.env.TZ = "Europe/Berlin";

for (const [name, value] of Object.entries({
  document: { documentElement: { dataset: {} } },
  localStorage: { getItem: () => null, setItem: () => {} },
  location: { pathname: "/" },
})) {
  Object.defineProperty(globalThis, name, { value, configurable: true });
}
