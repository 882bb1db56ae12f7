// Draws the charts in the colours of the page's theme, and again when the theme or the width changes.
const specs = JSON.parse(document.getElementById("figures").textContent);

function coloured(value, style) {
  if (typeof value === "string") {
    return value.startsWith("@") ? style.getPropertyValue("--" + value.slice(1)).trim() : value;
  }
  if (Array.isArray(value)) return value.map((each) => coloured(each, style));
  if (value === null || typeof value !== "object") return value;
  return Object.fromEntries(Object.entries(value).map(([key, each]) => [key, coloured(each, style)]));
}

const NARROW = matchMedia("(max-width: 640px)"); // a phone: long names and titles take several lines

function wrapped(text) {
  if (!NARROW.matches || typeof text !== "string") return text;
  return text.replace(/(.{9,}?) /g, "$1<br>");
}

function fitting(spec) {
  const titled = (axis) => (axis.title ? { ...axis, title: { ...axis.title, text: wrapped(axis.title.text) } } : axis);
  const axes = Object.fromEntries(
    Object.keys(spec.layout).filter((key) => /^xaxis/.test(key)).map((key) => [key, titled(spec.layout[key])])
  );
  const margin = NARROW.matches ? { ...spec.layout.margin, b: 70 } : spec.layout.margin;
  const data = spec.data.map((trace) => (Array.isArray(trace.y) ? { ...trace, y: trace.y.map(wrapped) } : trace));
  return { data, layout: { ...spec.layout, ...axes, margin, height: spec.layout.height + (NARROW.matches ? 40 : 0) } };
}

function themed(layout, style) {
  const axis = { gridcolor: "@line", linecolor: "@line", zerolinecolor: "@line", fixedrange: true };
  const axes = Object.fromEntries(
    Object.keys(layout).filter((key) => /^[xy]axis/.test(key)).map((key) => [key, { ...axis, ...layout[key] }])
  );
  const font = { family: 'system-ui, "Segoe UI", Roboto, sans-serif', size: NARROW.matches ? 11 : 13, color: "@ink" };
  const hoverlabel = { bgcolor: "@card", bordercolor: "@line", font: { color: "@ink" } };
  const plain = { paper_bgcolor: "rgba(0,0,0,0)", plot_bgcolor: "rgba(0,0,0,0)", font, hoverlabel };
  return coloured({ ...plain, ...layout, ...axes }, style);
}

async function draw() {
  const style = getComputedStyle(document.documentElement);
  const all = Object.entries(specs).map(([name, each]) => [name, fitting(each)]).map(([name, spec]) =>
    Plotly.react(name, coloured(spec.data, style), themed(spec.layout, style), { displayModeBar: false, responsive: true })
  );
  await Promise.all(all);
  document.body.dataset.drawn = all.length;
}

draw();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
NARROW.addEventListener("change", draw);
matchMedia("print").addEventListener("change", draw);
