// Reads a JSON array of AsyncAPI documents, and prints the errors and warnings of each.
const { readFileSync } = require("node:fs");
const { DiagnosticSeverity, Parser } = require("@asyncapi/parser");

async function problemsOf(document) {
  const { diagnostics } = await new Parser().parse(JSON.stringify(document));
  return diagnostics
    .filter((one) => one.severity <= DiagnosticSeverity.Warning)
    .map((one) => `${one.path.join("/")}: ${one.message}`);
}

Promise.all(JSON.parse(readFileSync(0, "utf8")).map(problemsOf)).then((problems) =>
  console.log(JSON.stringify(problems)),
);
