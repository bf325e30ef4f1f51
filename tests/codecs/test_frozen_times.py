"""An application's test can store the times that freezegun gives it."""

import datetime

import pytest
from freezegun import freeze_time

from dynamo_ray import WrongTypeError, codec


@pytest.mark.extended
def test_frozen_times_are_stored_like_true_ones():
    def codecs():
        return codec("objects"), codec(tuple[datetime.datetime | int, datetime.date])

    true = datetime.datetime(2020, 1, 2, tzinfo=datetime.UTC), datetime.date(2020, 1, 2)
    earlier, stored = codecs(), codec("objects").encode(true)
    with freeze_time("2020-01-02"):
        frozen = datetime.datetime.now(datetime.UTC), datetime.date.today()
        for one in *earlier, *codecs():
            assert one.encode(frozen) == one.encode(true) == stored
            assert one.decode(stored) == true
        with pytest.raises(WrongTypeError):
            codec(datetime.date).encode(frozen[0])
