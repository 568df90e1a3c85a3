// Submits the secret of a sign-in link. It is in the fragment, which browsers do not send or log.

function submitLink() {
  if (!location.hash.startsWith("#sign-in-")) return;
  const [form] = document.forms;
  form.elements.token.value = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  form.submit();
}

addEventListener("hashchange", submitLink);
submitLink();
