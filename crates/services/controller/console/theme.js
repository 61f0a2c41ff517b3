// Light or dark: the system's choice, unless the user has made another.

const KEY = "lakebed.theme";
const systemIsDark = () => matchMedia("(prefers-color-scheme: dark)").matches;

export function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(KEY) ?? "system";
}

export function toggleTheme() {
  const system = systemIsDark() ? "dark" : "light";
  const next = (localStorage.getItem(KEY) ?? system) === "dark" ? "light" : "dark";
  if (next === system) localStorage.removeItem(KEY);
  else localStorage.setItem(KEY, next);
  applyTheme();
}
