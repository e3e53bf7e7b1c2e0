// Not a module, so that it runs before the first paint and a dark page never flashes. The theme button is in `app.js`.
(() => {
  const chosen = localStorage.getItem("tallykeep-theme");
  if (chosen === "light" || chosen === "dark") document.documentElement.dataset.theme = chosen;
})();
