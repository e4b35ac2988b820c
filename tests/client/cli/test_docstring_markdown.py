"""Google-style docstrings become Markdown in the reference pages."""

from reference_pages import client as reference

SOURCE = '''
def wait(name, *, timeout=None):
    """Wait for a job.

    Args:
        name: The name of the job.
        timeout: Seconds to wait. Default:
            no limit.

    Returns:
        The job, as it
        was last seen.

    Raises:
        TimedOut: The timeout has passed.

    Example:
        for name in names:
            wait(name)

    A closing paragraph.
    """
'''
PAGE = """### `wait`

```py
wait(name, *, timeout = None)
```

Wait for a job.

**Args:**

- `name`: The name of the job.
- `timeout`: Seconds to wait. Default: no limit.

**Returns:** The job, as it was last seen.

**Raises:**

- `TimedOut`: The timeout has passed.

**Example:**

```python
for name in names:
    wait(name)
```

A closing paragraph.
"""


def test_sections_become_lists_paragraphs_and_code_blocks():
    assert reference.function_section(SOURCE, "wait") == PAGE


def test_a_docstring_without_sections_is_unchanged():
    text = "Summary.\n\nNote: this line is prose.\n\n    indented = code"
    assert reference.markdown(text) == text
