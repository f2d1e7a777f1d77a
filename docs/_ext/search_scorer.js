// Ranks the search results; see `html_search_scorer`. The weights are Sphinx's defaults.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // An index entry scores the percentage of its name that the query matches. A search for
  // "rabbitmq" would therefore list `rabbitmq.url` and other settings before the guide.
  score: ([_page, _title, _anchor, _description, score, _file, kind]) =>
    kind === "index" && score < 100 ? score / 10 : score,
};
