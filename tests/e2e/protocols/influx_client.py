"""Writes with the official InfluxDB client.

usage: influx_client.py URL TOKEN
"""
import sys
import time

from influxdb_client import InfluxDBClient, Point, WritePrecision
from influxdb_client.client.write_api import SYNCHRONOUS
from influxdb_client.rest import ApiException

url, token = sys.argv[1:]
for gzip in [False, True]:
    with InfluxDBClient(url, token, org="any", enable_gzip=gzip, timeout=30_000) as client:
        assert client.ping()
        api = client.write_api(SYNCHRONOUS)
        point = Point("weather").tag("city", "São Paulo, SP").tag("gzip", gzip)
        point.field("celsius", 21.5).field("stations", 3).field("raining", True).field("note", 'a "b"\nc')
        api.write("home", record=point.time(int(time.time()), WritePrecision.S))
        try:
            api.write("home", record=["weather celsius=warm"])
            sys.exit("a bad line was accepted")
        except ApiException as error:
            assert error.status == 400 and "line 1" in error.message, error
