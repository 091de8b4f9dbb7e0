"""LangChain over OpenAI's protocol: python FILE URL MODEL"""

import sys
from typing import Literal

from langchain_openai import ChatOpenAI, OpenAIEmbeddings
from pydantic import BaseModel

url, model = sys.argv[1:]
place = {"model": model, "api_key": "none", "base_url": f"{url}/v1"}


class Sky(BaseModel):
    """What the sky looks like."""

    colour: Literal["red", "blue"]


def weather(city: Literal["Rome", "Oslo"]) -> str:
    """The weather in a city."""
    return f"hot in {city}"


chat = ChatOpenAI(**place, max_tokens=2)
assert chat.invoke("Say hello.").content
assert "".join(chunk.text for chunk in chat.stream("Say hello."))
assert len(chat.batch([f"Say {number}." for number in range(8)])) == 8
chat = ChatOpenAI(**place, max_tokens=60, temperature=0)
assert isinstance(chat.with_structured_output(Sky).invoke("What colour is the sky?"), Sky)
(call,) = chat.bind_tools([weather], tool_choice="required").invoke("Weather in Rome?").tool_calls
assert call["name"] == "weather"
vectors = OpenAIEmbeddings(**place, check_embedding_ctx_length=False)
assert len(vectors.embed_documents(["one", "two"])) == 2
