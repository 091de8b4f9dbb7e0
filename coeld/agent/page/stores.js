// The browser's two stores: `shared` by all tabs, and this tab's `own`, which outlives a reload.
// Where the browser keeps nothing (private windows may not), they last as long as the page.

const PROBE = "coeld.probe";

function usable(name) {
  try {
    window[name].setItem(PROBE, ""); // in a frame, even reading the property may throw
    window[name].removeItem(PROBE);
    return true;
  } catch (error) {
    return error.name === "QuotaExceededError" && window[name].length > 0; // full, but readable
  }
}

function store(name) {
  const real = usable(name) && window[name], memory = new Map();
  const remove = (key) => (real ? real.removeItem(key) : memory.delete(key));
  return {
    get: (key) => (real ? real.getItem(key) : memory.get(key) ?? null),
    remove,
    /** Returns false when there is no room. The old value then stays. */
    set(key, text) {
      try {
        if (real) real.setItem(key, text);
        else memory.set(key, text);
        return true;
      } catch {
        return false;
      }
    },
    /** What follows `prefix` in the keys that begin with it. */
    names: (prefix) =>
      (real ? Object.keys(real) : [...memory.keys()]).filter((key) => key.startsWith(prefix)).map((key) => key.slice(prefix.length)),
  };
}

export const shared = store("localStorage");
export const own = store("sessionStorage");

/** The value of a JSON text; null if there is none, or it is damaged. */
export function parsed(text) {
  try { return JSON.parse(text); } catch { return null; }
}

/** Keep a value of this tab for a reload. Without room, an outdated one must not stay. */
export function remember(name, value) {
  if (!own.set(`coeld.tab.${name}`, JSON.stringify(value))) own.remove(`coeld.tab.${name}`);
}

export const remembered = (name) => parsed(own.get(`coeld.tab.${name}`));
