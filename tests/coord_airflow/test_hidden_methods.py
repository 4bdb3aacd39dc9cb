"""No attribute of the provider's classes hides a method that Airflow or Python calls."""

import coord_airflow
from airflow.providers.common.sql.operators.sql import SQLExecuteQueryOperator
from airflow.providers.standard.operators.bash import BashOperator
from airflow.providers.standard.operators.python import PythonOperator
from coord_airflow.fence import FenceMixin

from tests.support.hidden_methods import classes_of, hidden_methods, is_mixin

#: Users combine this class with any operator.
COMBINED_WITH = {FenceMixin: [BashOperator, PythonOperator, SQLExecuteQueryOperator]}


def test_no_attribute_hides_a_method():
    classes = classes_of(coord_airflow)
    assert [line for kind in classes for line in hidden_methods(kind, *COMBINED_WITH.get(kind, []))] == []
    assert list(filter(is_mixin, classes)) == [], "add a new mixin to COMBINED_WITH"
